"""The code that a command names, in a project with every kind of entry point."""

from __future__ import annotations

import random
import shlex
from typing import TYPE_CHECKING

import pytest

from maxwell.runtimes.command import named_code as named_code_module
from maxwell.runtimes.command import python_modules
from maxwell.runtimes.command.named_code import named_code
from maxwell.runtimes.command.own_files import named_paths

if TYPE_CHECKING:
    from pathlib import Path

SITE = ".venv/lib/python3.12/site-packages"
FILES = {
    "agent.py": '"""\nimport unused\n"""\nimport os, helper as h  # import unused\nimport numpy',
    "helper.py": "def f():\n    from tools import (\n  search,\n  VALUE)\ntype New[T] = T",
    "tools/__init__.py": "",
    "tools/search.py": "from . import deep\nfrom .. import nothing",
    "tools/deep.py": "",
    "unused.py": "",
    "data.py": "",
    "pyproject.toml": '[project.scripts]\nsolve = "app.cli:main"',
    "src/app/__init__.py": "",
    "src/app/__main__.py": "from app.cli import main",
    "src/app/cli.py": "import importlib\nimportlib.import_module('app.plugin')",
    "src/app/plugin.py": "",
    "mapped/lib/__init__.py": "",
    "checks/judge.sh": '#!/bin/sh\n# it\'s\nD="$(cd "$(dirname "$0")" && pwd)"\npython3 "$D/a.py"',
    "checks/a.py": "import sys\nsys.path.insert(0, str(HERE.parent / 'tools'))\nimport deep",
    "tests/test_a.py": "import helper, shared",
    "tests/shared.py": "",
    "check.awk": "",
    "agent.mjs": 'import fs from "fs"\nimport {\n a } from "./lib/a.js"\nawait import("./lib/b")',
    "lib/a.ts": "const data = require('../data.json'), c = require('./c')",
    "lib/b.js": "import '../agent.mjs'",
    "lib/c/index.js": "",
    "data.json": "",
    ".venv/pyvenv.cfg": "",
    ".venv/bin/python": "",
    ".venv/bin/installed": "#!/x/python\nfrom app.cli import main",
    f"{SITE}/numpy/__init__.py": "",
    f"{SITE}/app.pth": "ROOT/src\nimport site",
    f"{SITE}/__editable___lib_finder.py": "MAPPING: dict[str, str] = {'lib': 'ROOT/mapped/lib'}",
}
AGENT = "agent.py helper.py tools/__init__.py tools/search.py tools/deep.py"
APP = "src/app/__init__.py src/app/cli.py src/app/plugin.py"
COMMANDS = {
    "python3 -u -W ignore agent.py data.py": AGENT,
    "env A=1 timeout -s KILL 5 python3 -m agent": AGENT,
    "python3 -c 'import agent; agent.main()' data.py": AGENT,
    "uv run --with rich agent.py": AGENT,
    "uv run solve data.py": APP,
    "uv run -m app": f"{APP} src/app/__main__.py",
    ".venv/bin/installed": APP,
    ".venv/bin/python -c 'import lib'": "mapped/lib/__init__.py",
    "sh -c '. .venv/bin/activate; installed'": APP,
    "checks/judge.sh": "checks/judge.sh checks/a.py tools/deep.py",
    "bash -eo pipefail -c 'cd tools && python3 deep.py <../data.py 2>&1 | cat'": "tools/deep.py",
    """sh -c 'test "$(python3 $PWD/unused.py)" = 1 > data.py'""": "unused.py",
    "python3 -m pytest -q tests": "tests/test_a.py tests/shared.py",
    "node agent.mjs data.py": "agent.mjs lib/a.ts lib/b.js lib/c/index.js",
    "awk -f check.awk data.py": "check.awk",
    "grep -f data.py agent.py": "",
    "python3 - data.py": "",
    "sh -c 'cat > data.py; python3 data.py'": "",
    "python3 missing.py data.py": "",
}


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("project")
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text.replace("ROOT", str(root)))
        (root / name).chmod(0o755)
    return root


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_names_its_code_but_neither_data_nor_libraries(
    project: Path, command: str
) -> None:
    found = named_code(shlex.split(command), project, {"PATH": "/usr/bin:/bin"})

    assert {str(path.relative_to(project)) for path in found} == {*COMMANDS[command].split()}


def test_any_text_yields_only_files(project: Path) -> None:
    rng = random.Random(1)
    pieces = [piece for text in (*COMMANDS, *FILES.values()) for piece in text.split()]
    pieces += [*"\n\0'\"`;(\\", "$(", "x" * 300, "''"]
    for _ in range(300):
        words = rng.choices(pieces, k=rng.randrange(8))
        for start in ([], ["uv", "run"], ["pytest"]):
            assert all(path.is_file() for path in named_code([*start, *words], project, {}))
        for start in (["sh", "-c"], ["python3", "-c"]):
            found = named_code([*start, " ".join(words)], project, {})
            assert all(path.is_file() for path in found)


def test_each_job_reads_only_the_files_that_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def paths() -> set[str]:
        return named_paths.NamedPaths((), named_code(["python3", "a.py"], tmp_path, {})).read

    def read_text(path: Path) -> str:
        read.add(path.name)
        return path.read_text()

    for name, text in {"a.py": "import b", "b.py": "open('old')", "c.py": "open('new')"}.items():
        (tmp_path / name).write_text(text)
    assert paths() == {"old"}
    read: set[str] = set()
    for module in (python_modules, named_paths):
        monkeypatch.setattr(module, "read_text", read_text)
    (tmp_path / "b.py").write_text("import c")

    assert paths() == {"new"}
    assert read & {"a.py", "b.py", "c.py"} == {"b.py", "c.py"}


def wait_for_next_timestamp(probe):
    probe.touch()
    first = probe.stat().st_ctime_ns
    while probe.stat().st_ctime_ns == first:
        probe.touch()


def test_imports_are_searched_again_only_after_a_change(tmp_path, monkeypatch):
    def found():
        wait_for_next_timestamp(tmp_path / "probe")
        return {file.name for file in named_code(["python3", "a.py"], home, {})}

    searched, imports_of_file = [], named_code_module.imports_of_file
    monkeypatch.setattr(python_modules, "SETTLED_NS", 0)
    monkeypatch.setattr(
        named_code_module,
        "imports_of_file",
        lambda file: searched.append(file) or imports_of_file(file),
    )
    (home := tmp_path / "project").mkdir()
    (home / "space").mkdir()
    for name, text in {"a.py": "import b", "b.py": "import c, space.d", "e.py": ""}.items():
        (home / name).write_text(text)
    assert found() == found() == {"a.py", "b.py"}
    assert len(searched) == 2

    expected = found()
    for name in ("c.py", "space/d.py", "space/__init__.py"):
        (home / name).touch()
        expected.add(name.removeprefix("space/"))
        assert found() == expected
    (home / "c.py").write_text("import e")
    assert found() == {*expected, "e.py"}
    (home / "b.py").unlink()
    assert found() == {"a.py"}
