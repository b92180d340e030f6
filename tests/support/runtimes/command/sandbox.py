"""Helpers for running the CLI with or without the sandbox."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.probe import checked_bubblewrap
from support.program import HANG_S
from support.runtimes.command.forked_task import forked_task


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
    is_forked: bool = False
    """Whether `confined` runs its command as a batch's forked task."""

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
        if not self.is_forked:
            return _skip_if_unsupported(self.maxwell("run", "--confine", *args, **options))
        skip_without_sandbox()
        flags, argv = args[: args.index("--")], args[args.index("--") + 1 :]
        flags = [flag.replace("--budget", "--energy-max") for flag in flags]
        with forked_task(argv) as task:
            batch = ("--tasks", str(task.tasks), "--out", str(task.out), "--preload", "--workdir=.")
            done = self.maxwell("run", "--confine", *batch, *flags, "--", *task.command, **options)
            return task.result(done.stderr)

    def script(self, *args: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a script with `maxwell run`, skipping the test if sandboxes are unavailable."""
        return _skip_if_unsupported(self.maxwell("run", *args, **options))


class Outcome(NamedTuple):
    """How a confined command has ended."""

    returncode: int
    stdout: str
    stderr: str
    warnings: list[str]


def run_confined(argv: list[str], *, is_forked: bool, cwd: Path | str, **options: Any) -> Outcome:
    """Confines a command through the Python API, with `run` or as a forked task of `run_batch`."""
    skip_without_sandbox()
    if not is_forked:
        run = maxwell.run(argv, confine=True, cwd=cwd, capture_output=True, text=True, **options)
        return Outcome(run.returncode, run.stdout, run.stderr, run.report.warnings)
    dirs = options.get("dirs", ())
    dirs = [f"{host}:{guest}" for guest, host in dirs.items()] if isinstance(dirs, dict) else dirs
    options["dirs"] = [f"{Path.cwd()}/{entry}" for entry in dirs]  # A batch starts from `workdir`.
    with forked_task(argv) as task:
        options |= {"confine": True, "preload": True, "workdir": str(cwd), "out": task.out}
        batch = maxwell.run_batch(task.command, task.tasks, **options)
        done = task.result()
        return Outcome(done.returncode, done.stdout, done.stderr, batch.status.warnings)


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
