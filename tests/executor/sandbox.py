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
from maxwell.executor.confine.probe import SandboxProbe
from support.program import HANG_S


@cache
def sandbox_error() -> ConfigError | None:
    """Returns the error if this system cannot create sandboxes, otherwise None."""
    try:
        with SandboxProbe() as attempt:
            attempt.check()
    except ConfigError as error:
        return error
    return None


def skip_without_sandbox() -> None:
    """Skips the test if sandboxes are unavailable."""
    refused = sandbox_error()
    if refused is not None:
        pytest.skip(f"refused by name: {refused.message}")


class Workspace(NamedTuple):
    """A home directory that contains a working directory."""

    home: Path
    work: Path

    def maxwell(
        self,
        *words: str,
        env: dict[str, str] | None = None,
        input: str | None = None,  # noqa: A002 - matches subprocess.run
        pass_fds: tuple[int, ...] = (),
    ) -> subprocess.CompletedProcess[str]:
        """Runs `maxwell` in the working directory."""
        return subprocess.run(
            [sys.executable, "-m", "maxwell", *words],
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

    def confined(self, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs `maxwell run --confine`; if unsupported, checks the error and skips the test."""
        return _unless_refused(self.maxwell("run", "--confine", *words, **options))

    def script(self, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a script with `maxwell run`, skipping the test if sandboxes are unavailable."""
        return _unless_refused(self.maxwell("run", *words, **options))


def _unless_refused(
    done: subprocess.CompletedProcess[str],
) -> subprocess.CompletedProcess[str]:
    refused = sandbox_error()
    if refused is not None:
        assert done.returncode == 2
        assert refused.message in done.stderr
        assert "MX1061" in done.stderr
        skip_without_sandbox()
    return done
