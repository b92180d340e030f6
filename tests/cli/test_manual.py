"""Runs the commands in the guides offline, in one shell per page.

Commands that take minutes have a test of their own.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from maxwell.records.api.state_dir import read_connection_info
from support.cli.shell import (
    C_PAGE,
    C_PAGE_FILES,
    DOCS,
    MOCK,
    TUTORIAL,
    blocks,
    commands,
    run_page,
    saved_files,
    user_environment,
)
from support.guests import REPOSITORY
from support.program import HANG_S, await_true, started
from support.runtimes.command.sandbox import sandbox_error
from support.scripted.constant_usage import ConstantUsage

pytestmark = pytest.mark.native

AGENTS_PAGE = "guides/agents.md"
MOCKED_PAGES = {TUTORIAL, AGENTS_PAGE}
"""The pages that call the examples' mock. Their outputs are compared too."""
TUTORIAL_SANDBOX = "python box.py"
"""The tutorial's only command that needs a daemon. It boots a VM."""
PAGES = [
    str(page.relative_to(DOCS))
    for page in [DOCS / TUTORIAL, *sorted(DOCS.glob("guides/*.md"))]
    if commands(page)
]
LONG = {
    "maxwell demo": "six seconds of two cores",
}
"""Commands skipped in the quick test, with reasons."""
NODE_PAGE = "guides/node.md"
"""The page assumes a running daemon."""
REMOTE_PAGE = "guides/remote-access.md"
"""The page assumes a remote daemon."""
GRANT_PAGE = "guides/grants.md"
"""The page assumes a daemon that can pay for model calls."""
RACE_PAGE = "guides/races.md"
"""The page assumes no `MAXWELL_NODE`, so that each race starts a temporary node."""
LONG_PAGES = {C_PAGE: "compiles the C library, the first time"}

SAMPLES = REPOSITORY / "python/maxwell/samples"
AGENT = {"agent.py": "import sys\nprint('thinking …', *sys.argv[1:])\n"}
PAGE_FILES: dict[str, dict[str, str | Path]] = {
    TUTORIAL: {**saved_files(TUTORIAL)},
    C_PAGE: {**C_PAGE_FILES},
    AGENTS_PAGE: {**AGENT, **saved_files(AGENTS_PAGE)},
    "guides/commands.md": {**AGENT},
    GRANT_PAGE: {
        "agent.py": blocks(GRANT_PAGE, "python")[0],
        "agent.wasm": SAMPLES / "hello.wasm",
        "helper.py": blocks(GRANT_PAGE, "python")[1],
    },
    REMOTE_PAGE: {"agent.wasm": SAMPLES / "hello.wasm", "data.txt": "1 2 3"},
}
"""Files that each page assumes to exist, in addition to the examples."""


OPTIONS = {
    NODE_PAGE: ("--power", "12W"),
    REMOTE_PAGE: ("--power", "12W", "--http", "127.0.0.1:0"),
    GRANT_PAGE: ("--budget", "1MJ"),
}
"""`maxwell up` options for the pages that assume a running daemon."""


@contextmanager
def node(environment: dict[str, str], *options: str) -> Generator[None]:
    """Starts a daemon and points `MAXWELL_NODE` in `environment` at it."""
    with tempfile.TemporaryDirectory(prefix="mx-") as directory:
        environment["MAXWELL_NODE"] = directory
        options = ("--state", directory, "--no-web-ui", *options)
        with started("up", *options, cwd=Path(directory)) as up:
            await_true("a node", lambda: read_connection_info(Path(directory)), while_runs=up)
            if "--http" in options:
                log = Path(directory) / "stderr"
                await_true("its address", lambda: "#sha256=" in log.read_text(), while_runs=up)
                environment["MAXWELL_NODE"] = log.read_text().split("'")[1]
            yield
            up.terminate()
            assert up.wait(HANG_S) == 0


def check(page: str, directory: Path, without: dict[str, str]) -> None:
    """Runs a page's commands with the examples and a provider key available."""
    here, home = directory / "here", directory / "home"
    here.mkdir()
    home.mkdir()
    (here / "examples").symlink_to(REPOSITORY / "examples")
    for name, content in PAGE_FILES.get(page, {}).items():
        if isinstance(content, Path):
            (here / name).symlink_to(content)
        else:
            (here / name).write_text(content, encoding="utf-8")
    environment = user_environment(Path(sys.executable).parent, home)
    # Packages that a page installs are already present, so pip needs no index.
    environment |= {"PIP_NO_INDEX": "1", "OPENAI_API_KEY": "none"}
    if page in {RACE_PAGE, *MOCKED_PAGES}:
        del environment["MAXWELL_NODE"]
    if page == TUTORIAL:
        del environment["OPENAI_API_KEY"]
        environment |= {name: os.environ[name] for name in ("MAXWELL_VM_DIR", "MAXWELL_VM_MONITOR")}
    with ExitStack() as stack:
        if page == GRANT_PAGE:
            provider = stack.enter_context(ConstantUsage())
            environment |= provider.environ
        if page in MOCKED_PAGES:  # They use the default node, whose socket needs a short path.
            environment["XDG_STATE_HOME"] = stack.enter_context(tempfile.TemporaryDirectory())
        if page in OPTIONS:
            stack.enter_context(node(environment, *OPTIONS[page]))
        wrapper = MOCK if page in MOCKED_PAGES else ()
        result = run_page(page, here, environment, {*without, TUTORIAL_SANDBOX}, wrapper)
        if page == TUTORIAL:
            stack.enter_context(node(environment))
            result += run_page(page, here, environment, set(commands(page)) - {TUTORIAL_SANDBOX})
        if page == GRANT_PAGE:
            assert len(provider.seen) == 3, "each helper asks a model"
    assert result
    refused = sandbox_error()
    for step in result:
        if refused is not None and refused.message in step.output:
            continue  # The kernel does not support sandboxing.
        assert not step.failed, (step.command, step.code, step.output[-3_000:])
        if page in MOCKED_PAGES:
            assert step.missing_lines == [], (step.command, step.output[-3_000:])


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["getting-started.md"])
@pytest.mark.parametrize("page", [page for page in PAGES if page not in LONG_PAGES])
def test_the_commands_of_a_page_work_as_typed(
    page: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if page == TUTORIAL:
        request.getfixturevalue("vm_environment")
    check(page, tmp_path, LONG)


@pytest.mark.slow
@pytest.mark.timeout(1_500)  # A fixed energy lasts longer on low-power cores.
@pytest.mark.parametrize(
    "page", [page for page in PAGES if page in LONG_PAGES or LONG.keys() & set(commands(page))]
)
def test_the_long_commands_of_a_page_work_too(page: str, tmp_path: Path) -> None:
    check(page, tmp_path, {})


def test_skipped_commands_and_pages_exist() -> None:
    typed = {command for page in PAGES for command in commands(page)}
    assert LONG.keys() | LONG_PAGES.keys() <= typed | set(PAGES)
