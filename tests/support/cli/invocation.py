"""Runs the CLI, in this process or as a subprocess."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from support.guests import REPOSITORY
from support.program import HANG_S


class CliResult(NamedTuple):
    """Exit code and output of a CLI invocation."""

    code: int
    out: str
    err: str


Maxwell = Callable[..., CliResult]


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Changes to an empty working directory and clears Maxwell's environment variables."""
    monkeypatch.chdir(tmp_path)
    # The VM variables keep tests away from the user's images and from KVM.
    for name in os.environ.keys() - {"MAXWELL_VM_DIR", "MAXWELL_VM_MONITOR"}:
        if name.startswith("MAXWELL_"):
            monkeypatch.delenv(name)
    for name in ("COLUMNS", "FORCE_COLOR", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    # Do not use the user's signing key.
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))
    # Do not connect to a real daemon on this host.
    monkeypatch.setenv("MAXWELL_NODE", str(tmp_path / "no-node"))
    return tmp_path


@pytest.fixture
def maxwell(here: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> Maxwell:
    """Runs a command line in this process and returns its exit code and output."""
    del here
    from maxwell.cli import main

    def run(*arguments: str) -> CliResult:
        code = main(arguments)
        sys.stdout.flush()
        out, err = capfdbinary.readouterr()
        return CliResult(code, out.decode(), err.decode())

    return run


def subprocess_maxwell(
    *arguments: str, cwd: Path, env: dict[str, str] | None = None, errors: str = "strict"
) -> subprocess.CompletedProcess[str]:
    """Runs the CLI in a subprocess."""
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "python"), **(env or {})}
    code = "import sys; from maxwell.cli import main; sys.exit(main())"
    return subprocess.run(
        [sys.executable, "-c", code, *arguments],
        cwd=cwd,
        env=environment,
        capture_output=True,
        text=True,
        errors=errors,
        timeout=HANG_S,
        check=False,
    )
