"""`maxwell run SCRIPT.py`: interpreter selection, script location and `--wasm`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.guests import REPOSITORY
from support.runtimes.command.sandbox import Workspace

REPORT = (
    "import sys; print(sys.argv, sys.prefix, open('data').read(), sys.stdin.read()); sys.exit(3)"
)


needs_cpython = pytest.mark.skipif(
    not (REPOSITORY / ".cache/maxwell/fleet/cpython/python3.11.wasm").exists(),
    reason="`make fleet` has not run",
)


@pytest.fixture(params=["my work"])
def workspace(tmp_path: Path, request: pytest.FixtureRequest) -> Workspace:
    work = tmp_path / "home" / request.param
    work.mkdir(parents=True)
    (work / "agent.py").write_text(REPORT)
    (work / "data").write_text("text")
    return Workspace(tmp_path / "home", work)


@pytest.mark.parametrize("workspace", ["a\nfolder\udcff"], indirect=True, ids=["no text"])
def test_a_script_runs_confined_on_the_active_environment(workspace: Workspace) -> None:
    active = workspace.home / "active"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", active], check=True)
    env = {"VIRTUAL_ENV": str(active)}
    result = workspace.script("./agent.py", "--", "-v", "x y", env=env, input="typed")
    assert result.returncode == 3, result.stderr
    assert result.stdout == f"['./agent.py', '-v', 'x y'] {active} text typed\n"
    first = result.stderr.splitlines()[0]
    assert first.startswith("maxwell: agent: ")
    assert "confined to this directory" in first
    assert first.endswith(f"using {active}/bin/python")


def test_interpreter_defaults_to_path(workspace: Workspace) -> None:
    directory = Path(sys.executable).parent
    path = f"{directory}:{os.environ['PATH']}"
    result = workspace.script("agent.py", env={"VIRTUAL_ENV": "", "PATH": path}, input="")
    assert result.returncode == 3, result.stderr
    assert f"using {directory}/python3\n" in result.stderr


@pytest.mark.slow
@pytest.mark.tier("ci")
@needs_cpython
def test_script_runs_under_wasm(workspace: Workspace) -> None:
    result = workspace.maxwell("run", "--wasm", "agent.py", "--", "-v", input="typed")
    assert result.returncode == 3, result.stderr
    assert result.stdout == "['agent.py', '-v'] /usr/python text typed\n"


@pytest.mark.slow
@needs_cpython
def test_wasm_sees_only_read_only_script_directory(workspace: Workspace) -> None:
    (workspace.work / "agent.py").write_text("import os; print(os.listdir('/')); open('new', 'w')")
    (workspace.home / "secret").touch()
    result = workspace.maxwell("run", "--wasm", "agent.py")
    assert result.returncode == 1
    assert "secret" not in result.stdout
    assert "Read-only file system" in result.stderr
    assert not (workspace.work / "new").exists()


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (["agnt.py"], 127, "no such file: agnt.py"),
        (["--wasm", "agnt.py"], 127, "no such file: agnt.py"),
        (["../other.py"], 2, "cannot run ../other.py in the sandbox"),
        (["--wasm", "../other.py"], 2, "it contains your home directory"),
        (["--wasm", "--confine", "agent.py"], 2, "mutually exclusive"),
        (["--wasm", "--", "python3", "agent.py"], 2, "--wasm requires a SCRIPT.py"),
        (["--confine", "fleet.toml"], 2, "--confine cannot be used with a fleet file"),
        (["--confine", "samples:hello.wasm"], 2, "--confine applies only to commands"),
        (["--spend-max", "1 USD", "fleet.toml"], 2, "set spend_max for each process"),
        (["--dir", "a:b", "agent.py"], 2, "invalid guest path 'b'"),
        (["--env", "MISSING", "agent.py"], 2, "variable 'MISSING' is not set"),
        (["--confine", "--", "../tool"], 2, "program is outside the sandbox"),
    ],
    ids=str,
)
def test_invalid_arguments_are_rejected(
    args: list[str], code: int, message: str, workspace: Workspace
) -> None:
    (workspace.home / "other.py").touch()
    (workspace.home / "tool").write_text("#!/bin/sh\n")
    (workspace.home / "tool").chmod(0o755)
    result = workspace.maxwell("run", *args)
    assert result.returncode == code
    assert message in result.stderr
    assert "\nhint: " in result.stderr
