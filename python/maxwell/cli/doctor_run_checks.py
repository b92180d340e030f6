"""Checks of `maxwell doctor` that run a real workload through `maxwell run`."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.cli.doctor_checks import Check
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.util.address_space import with_limit_hint
from maxwell.util.cache_dir import CACHE_VARIABLE
from maxwell.util.child_process import wait_or_kill

if TYPE_CHECKING:
    from collections.abc import Sequence

RUN_TIMEOUT_S: Final = 60
"""Time limit of one run, which takes about a second on an idle machine."""
STOP_TIMEOUT_S: Final = 10
"""Time for a run to clean up after SIGTERM."""
CAUSE_LINES_MAX: Final = 3
_SUMMARY_PREFIXES: Final = ("maxwell: used ", "maxwell: paid ", "maxwell: energy: ")
_GREETING: Final = "hello, doctor"


def check_command() -> Check:
    """Runs a Linux command under a supervisor."""
    return _check_run("command", ["--", "echo", _GREETING], "ran `echo` under a supervisor")


def check_cell() -> Check:
    """Compiles a sample module and runs it in a cell."""
    arguments = ["samples:hello.wasm", "--", "doctor"]
    return _check_run("cell", arguments, "started a cell and ran samples:hello.wasm")


def _check_run(name: str, arguments: Sequence[str], success: str) -> Check:
    """Checks that `maxwell run ARGUMENTS` prints the greeting and exits with 0."""
    try:
        with tempfile.TemporaryDirectory(prefix="maxwell-doctor-") as directory:
            code, out, err = _run(arguments, Path(directory))
    except OSError as error:
        cause, hint = f"failed to start `maxwell run`: {error}", None
    else:
        if code == 0 and out.strip().endswith(_GREETING):
            return Check(name=name, status="ok", detail=success)
        cause, hint = explain_failure(code, err)
    if hint is None or "`maxwell doctor`" in hint:
        hint = with_limit_hint(f"run `maxwell run {' '.join(arguments)}` to reproduce the failure")
    return Check(name=name, status="failed", detail=cause, hint=hint)


def run_environment(directory: Path) -> dict[str, str]:
    """Returns an environment that keeps a run's signing key and compiled code in `directory`."""
    return child_environment() | {
        CACHE_VARIABLE: str(directory / "cache"),
        "MAXWELL_DATA_DIR": str(directory / "data"),
        "NO_COLOR": "1",
    }


def _run(arguments: Sequence[str], directory: Path) -> tuple[int | None, str, str]:
    """Returns a run's exit code (None after a timeout), standard output and standard error."""
    # Unlike pipes, files cannot be held open by a stuck descendant.
    paths = directory / "stdout", directory / "stderr"
    with paths[0].open("wb") as out, paths[1].open("wb") as err:
        child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-m", "maxwell", "run", *arguments],
            cwd=directory,
            env=run_environment(directory),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
        )
    try:
        code = child.wait(RUN_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        code = None
    finally:
        child.terminate()
        wait_or_kill(child, STOP_TIMEOUT_S)
    return code, paths[0].read_text("utf-8", "replace"), paths[1].read_text("utf-8", "replace")


def explain_failure(code: int | None, stderr: str) -> tuple[str, str | None]:
    """Extracts the cause and the hint from the diagnostics of a failed run."""
    if code is None:
        return f"`maxwell run` did not finish within {RUN_TIMEOUT_S} s", None
    # Indented lines are the frames of a traceback, which ends with the exception.
    lines = [
        line
        for line in stderr.splitlines()
        if line and not line.startswith((" ", "Traceback ", *_SUMMARY_PREFIXES))
    ]
    hints = [line.removeprefix("hint: ") for line in lines if line.startswith("hint: ")]
    causes = [
        line.removeprefix("error: ").removeprefix("maxwell: ")
        for line in lines
        if not line.startswith("hint: ")
    ]
    ended = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    cause = "; ".join(causes[-CAUSE_LINES_MAX:]) or f"`maxwell run` {ended}"
    return cause, hints[-1] if hints else None
