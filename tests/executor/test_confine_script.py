"""`maxwell run SCRIPT.py`: interpreter selection, script location and `--wasm`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from executor.sandbox import Workspace
from support.guests import REPOSITORY

REPORT = (
    "import sys; print(sys.argv, sys.prefix, open('data').read(), sys.stdin.read()); sys.exit(3)"
)


needs_cpython = pytest.mark.skipif(
    not (REPOSITORY / ".cache/maxwell/fleet/cpython/python3.11.wasm").exists(),
    reason="`make fleet` has not run",
)


@pytest.fixture(params=["my work"])
def place(tmp_path: Path, request: pytest.FixtureRequest) -> Workspace:
    work = tmp_path / "home" / request.param
    work.mkdir(parents=True)
    (work / "agent.py").write_text(REPORT)
    (work / "data").write_text("text")
    return Workspace(tmp_path / "home", work)


@pytest.mark.parametrize("place", ["a\nfolder\udcff"], indirect=True, ids=["no text"])
def test_a_script_runs_confined_on_the_active_environment(place: Workspace) -> None:
    active = place.home / "active"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", active], check=True)
    env = {"VIRTUAL_ENV": str(active)}
    done = place.script("./agent.py", "--", "-v", "x y", env=env, input="typed")
    assert done.returncode == 3, done.stderr
    assert done.stdout == f"['./agent.py', '-v', 'x y'] {active} text typed\n"
    first = done.stderr.splitlines()[0]
    assert first.startswith("maxwell: agent: ")
    assert "confined: " in first
    assert first.endswith(f"on {active}/bin/python")


def test_interpreter_defaults_to_path(place: Workspace) -> None:
    folder = Path(sys.executable).parent
    path = f"{folder}:{os.environ['PATH']}"
    done = place.script("agent.py", env={"VIRTUAL_ENV": "", "PATH": path}, input="")
    assert done.returncode == 3, done.stderr
    assert f"on {folder}/python3\n" in done.stderr


@needs_cpython
def test_script_runs_under_wasm(place: Workspace) -> None:
    done = place.maxwell("run", "--wasm", "agent.py", "--", "-v", input="typed")
    assert done.returncode == 3, done.stderr
    assert done.stdout == "['agent.py', '-v'] /usr/python text typed\n"


@needs_cpython
def test_wasm_sees_only_read_only_script_directory(place: Workspace) -> None:
    (place.work / "agent.py").write_text("import os; print(os.listdir('/')); open('new', 'w')")
    (place.home / "secret").touch()
    done = place.maxwell("run", "--wasm", "agent.py")
    assert done.returncode == 1
    assert "secret" not in done.stdout
    assert "Read-only file system" in done.stderr
    assert not (place.work / "new").exists()


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["agnt.py"], 127, "no such file: agnt.py"),
        (["--wasm", "agnt.py"], 127, "no such file: agnt.py"),
        (["../other.py"], 2, "does not see ../other.py"),
        (["--wasm", "../other.py"], 2, "it holds your home folder"),
        (["--wasm", "--confine", "agent.py"], 2, "exclude each other"),
        (["--wasm", "--", "python3", "agent.py"], 2, "--wasm is for a SCRIPT.py"),
        (["--confine", "fleet.toml"], 2, "--confine is for a command"),
        (["--confine", "samples:hello.wasm"], 2, "--confine is for a command"),
        (["--spend-max", "1 USD", "fleet.toml"], 2, "--spend-max is for a command"),
        (["--dir", "a:b", "agent.py"], 2, "--dir is for a module"),
        (["--env", "MISSING", "agent.py"], 2, "no such variable: 'MISSING'"),
        (["--confine", "--", "../tool"], 2, "does not see its program"),
    ],
    ids=str,
)
def test_invalid_arguments_are_rejected(
    words: list[str], code: int, said: str, place: Workspace
) -> None:
    (place.home / "other.py").touch()
    (place.home / "tool").write_text("#!/bin/sh\n")
    (place.home / "tool").chmod(0o755)
    done = place.maxwell("run", *words)
    assert done.returncode == code
    assert said in done.stderr
    assert "\nhint: " in done.stderr
