"""The sandbox exposes interpreters in the home directory, but no other files there."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from maxwell.runtimes.command.confine.interpreter import find_program
from support.runtimes.command.sandbox import Workspace

PRINT_PREFIXES = "import os, sys; print(sys.prefix, sys.base_prefix, os.listdir(sys.argv[1]))"


@pytest.fixture
def workspace(tmp_path: Path) -> Workspace:
    work = tmp_path / "home" / "work"
    work.mkdir(parents=True)
    return Workspace(tmp_path / "home", work)


def test_venv_with_symlinked_interpreter_runs(workspace: Workspace, is_forked: bool) -> None:
    """As with uv, the interpreter's directory is a symlink to the active version."""
    workspace = workspace._replace(is_forked=is_forked)
    installed = workspace.home / "installed"
    installed.symlink_to(sys.base_prefix)
    (workspace.home / "secret").touch()
    python = installed / "bin" / f"python{sys.version_info.major}.{sys.version_info.minor}"
    venv = workspace.home / "environment"
    subprocess.run([python, "-m", "venv", "--without-pip", venv], check=True)
    (venv / "notes").touch()
    result = workspace.confined("--", f"{venv}/bin/python", "-c", PRINT_PREFIXES, str(venv))
    assert result.returncode == 0, result.stderr
    prefix, base, listing = result.stdout.split(" ", 2)
    assert prefix == str(venv)
    assert Path(base).resolve() == Path(sys.base_prefix).resolve()
    assert "bin" in listing
    assert "notes" not in listing
    listed = workspace.confined(
        "--", f"{venv}/bin/python", "-c", PRINT_PREFIXES, str(workspace.home)
    )
    assert "secret" not in listed.stdout


def test_venv_in_working_directory_is_read_only(workspace: Workspace) -> None:
    venv = workspace.work / "tools" / "environment"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    program = """
import os, sys
for attempt in (
    lambda: open(sys.prefix + "/bin/python9", "w"),
    lambda: os.rename(sys.prefix, "moved"),
    lambda: os.rename("tools", "moved"),
):
    try:
        attempt()
    except OSError as error:
        print(error.errno)
open("tools/mine", "w")
"""
    result = workspace.confined("--", f"{venv}/bin/python", "-c", program)
    assert result.returncode == 0, result.stderr
    assert len(result.stdout.split()) == 3
    assert (workspace.work / "tools" / "mine").exists()


@pytest.mark.parametrize(
    ("chosen", "global_version", "expected"),
    [("3.12", "3.11.1", "3.12.10"), ("", "3.11.1", "3.11.1"), ("3.12.9", "", "3.12.9")],
)
def test_pyenv_shim_resolves_to_local_version(
    chosen: str, global_version: str, expected: str, workspace: Workspace
) -> None:
    root = workspace.home / ".pyenv"
    for version in ("3.11.1", "3.12.9", "3.12.10"):
        program = root / "versions" / version / "bin" / "python3"
        program.parent.mkdir(parents=True)
        program.write_text("")
        program.chmod(0o755)
        (root / "versions" / version / "lib" / "python3.x").mkdir(parents=True)
        (root / "versions" / version / "lib" / "python3.x" / "os.py").touch()
    shim = root / "shims" / "python3"
    shim.parent.mkdir()
    shim.write_text("#!/bin/sh\n")
    shim.chmod(0o755)
    (root / "version").write_text(f"{global_version}\n")
    if chosen:
        (workspace.home / ".python-version").write_text(f"# the project's\n{chosen}\n")
    found = find_program("python3", {"PATH": str(shim.parent)}, workspace.work)
    assert found is not None
    assert found.path == root / "versions" / expected / "bin" / "python3"
    assert set(found.needs) == {root / "versions" / expected / part for part in ("bin", "lib")}
