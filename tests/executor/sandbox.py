"""Helpers for running the CLI with or without the sandbox."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from maxwell.errors import ConfigError
from maxwell.executor.confine.probe import checked_bubblewrap
from support.program import HANG_S


@cache
def sandbox_error() -> ConfigError | None:
    """Returns the error if this system cannot create sandboxes, otherwise None."""
    try:
        checked_bubblewrap()
    except ConfigError as error:
        return error
    return None


def skip_without_sandbox() -> None:
    """Skips the test if sandboxes are unavailable."""
    error = sandbox_error()
    if error is not None:
        pytest.skip(f"sandbox unavailable: {error.message}")


class Workspace(NamedTuple):
    """A home directory that contains a working directory."""

    home: Path
    work: Path

    def maxwell(
        self,
        *args: str,
        env: dict[str, str] | None = None,
        input: str | None = None,  # noqa: A002 - matches subprocess.run
        pass_fds: tuple[int, ...] = (),
    ) -> subprocess.CompletedProcess[str]:
        """Runs `maxwell` in the working directory."""
        return subprocess.run(
            [sys.executable, "-m", "maxwell", *args],
            cwd=self.work,
            env={**os.environ, "HOME": str(self.home), **(env or {})},
            input=input,
            stdin=subprocess.DEVNULL if input is None else None,
            pass_fds=pass_fds,
            capture_output=True,
            text=True,
            timeout=HANG_S,
            check=False,
        )

    def confined(self, *args: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs `maxwell run --confine`; if unsupported, checks the error and skips the test."""
        return _skip_if_unsupported(self.maxwell("run", "--confine", *args, **options))

    def script(self, *args: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a script with `maxwell run`, skipping the test if sandboxes are unavailable."""
        return _skip_if_unsupported(self.maxwell("run", *args, **options))


def _skip_if_unsupported(
    result: subprocess.CompletedProcess[str],
) -> subprocess.CompletedProcess[str]:
    error = sandbox_error()
    if error is not None:
        assert result.returncode == 2
        assert error.message in result.stderr
        assert "MX1061" in result.stderr
        skip_without_sandbox()
    return result
