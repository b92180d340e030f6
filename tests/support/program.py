"""Helpers for running and inspecting the CLI as a subprocess."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

from support.fork_server import CLI_CODE
from support.guests import REPOSITORY

CODE: Final = CLI_CODE
HANG_S: Final = 240
"""Timeout for detecting hangs on a loaded host, below the 300 s per-test limit."""


@dataclass(frozen=True)
class CliResult:
    """Exit code and output of a CLI invocation."""

    code: int
    out: bytes
    err: str


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the environment for a subprocess that imports Maxwell from this checkout."""
    return {**os.environ, "PYTHONPATH": str(REPOSITORY / "python"), **(extra or {})}


def maxwell(
    *arguments: str, cwd: Path, env: Mapping[str, str] | None = None, timeout_s: float = HANG_S
) -> CliResult:
    """Runs the CLI in a subprocess and waits for it to exit."""
    result = subprocess.run(
        [sys.executable, "-c", CODE, *arguments],
        cwd=cwd,
        env=environment(env),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=timeout_s,
        check=False,
    )
    return CliResult(result.returncode, result.stdout, result.stderr.decode("utf-8", "replace"))


def assert_refused(result: CliResult, code: int, *words: str) -> None:
    """Asserts the exit code, one error message, a hint and no traceback."""
    assert result.code == code, result.err
    # A fleet's start message may precede the error.
    assert f"\n{result.err}".count("\nerror: ") == 1, result.err
    assert "\nhint: " in result.err, result.err
    assert_no_traceback(result.err)
    for word in words:
        assert word in result.err, result.err


def assert_no_traceback(text: str) -> None:
    """Asserts that output contains no traceback, panic or internal error."""
    for word in ("Traceback", "panicked", "BUG", "RUST_BACKTRACE", "Exception ignored"):
        assert word not in text, text


@contextmanager
def started(
    *arguments: str, cwd: Path, env: Mapping[str, str] | None = None
) -> Generator[subprocess.Popen[bytes]]:
    """Starts the CLI and kills that process when the context exits."""
    with (cwd / "stdout").open("wb") as out, (cwd / "stderr").open("wb") as err:
        child = subprocess.Popen(
            [sys.executable, "-c", CODE, *arguments],
            cwd=cwd,
            env=environment(env),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
        )
    try:
        yield child
    finally:
        if child.poll() is None:
            child.kill()
            child.wait()


def await_true(
    what: str,
    check: Callable[[], object],
    *,
    while_runs: subprocess.Popen[bytes] | None = None,
    within_s: float = HANG_S,
) -> None:
    """Polls until `check()` is true; fails on timeout or if `while_runs` exits."""
    start = time.monotonic()
    while not check():
        assert time.monotonic() < start + within_s, f"still not: {what}"
        assert while_runs is None or while_runs.poll() is None, f"it ended before: {what}"
        # A check often costs a request or a process, so long waits check less often.
        time.sleep(min(0.1, max(0.01, (time.monotonic() - start) / 20)))


def children_of(pid: int, word: bytes = b"") -> list[int]:
    """Returns the child PIDs whose command line contains `word`; empty if `pid` has exited."""
    found: list[int] = []
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                found += map(int, (task / "children").read_text().split())
    return [child for child in found if word in read_cmdline(child)]


def descendants(pid: int) -> list[int]:
    """Returns the PIDs of all processes below `pid`."""
    return [found for child in children_of(pid) for found in (child, *descendants(child))]


def script_processes(pid: int, script: bytes) -> list[int]:
    """Returns the processes below `pid` whose first argument ends with `script`."""
    arguments = {child: read_cmdline(child).split(b"\0")[1:2] for child in descendants(pid)}
    return [child for child, first in arguments.items() if b"".join(first).endswith(script)]


def read_cmdline(pid: int) -> bytes:
    """Returns a process's command line, or empty bytes if it has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def cells_of(pid: int, role: bytes = b"guests") -> list[int]:
    """Returns the PIDs of the per-core cells started by process `pid`."""
    cells = children_of(pid, b"maxwell.engine.cells.main")
    return [cell for cell in cells if read_cmdline(cell).endswith(role + b"\0")]


def command_cell_of(pid: int) -> int:
    """Returns the PID of the command cell started by process `pid`."""
    (cell,) = cells_of(pid, b"commands")
    return cell


def state_of(pid: int) -> str:
    """Returns the letter that `ps` shows for a process's state, or `X` if it does not exist."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return "X"
    return status.rpartition(")")[2].split()[0]


def is_running(pid: int) -> bool:
    """Returns whether a process exists and is not a zombie."""
    return state_of(pid) not in {"Z", "X"}


def events_so_far(directory: Path) -> list[dict[str, Any]]:
    """Parses the complete lines of an event log that may still be growing."""
    try:
        lines = (directory / "events.jsonl").read_bytes().split(b"\n")[:-1]
    except OSError:
        return []
    return [cast("dict[str, Any]", json.loads(line)) for line in lines]


def report_of(directory: Path) -> dict[str, Any]:
    """Parses `report.json` in a run directory."""
    return cast("dict[str, Any]", json.loads((directory / "report.json").read_text()))


def kill(pid: int) -> None:
    """Sends SIGKILL to a process."""
    os.kill(pid, signal.SIGKILL)
