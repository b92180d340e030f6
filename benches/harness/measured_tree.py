"""Runs a command, and measures the time and memory of its whole process tree."""

from __future__ import annotations

import ctypes
import os
import resource
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from maxwell.util.child_process import wait_or_kill

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

TIMEOUT_S: Final = 1_200
_STOP_TIMEOUT_S: Final = 30
_SAMPLE_INTERVAL_S_MAX: Final = 1.0
_PR_SET_CHILD_SUBREAPER: Final = 36


class Times(NamedTuple):
    """The time from a command's start to its exit, and the CPU time of all its processes."""

    wall_s: float
    cpu_s: float


class MeasuredTree:
    """A running command, which must be this process's only child. Leaving the block stops it."""

    def __init__(self, command: Sequence[str], directory: Path, environ: Mapping[str, str]) -> None:
        # Otherwise, the CPU time of orphans would go to init.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self._log = directory / "output.log"
        self._earlier_cpu_s = _children_cpu_s()
        self._start_s = time.monotonic()
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=directory,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        wait_or_kill(self._process, _STOP_TIMEOUT_S)

    def require_running(self) -> None:
        """Raises `RuntimeError` if the command has exited or has run for too long."""
        if self._process.poll() is not None:
            raise self._failure("exited early")
        if time.monotonic() - self._start_s > TIMEOUT_S:
            raise self._failure("timed out")

    def sizes_mib(self) -> list[float]:
        """Returns the proportional set size of each process."""
        sizes: list[float] = []
        pending = _children(os.getpid())
        while pending:
            pid = pending.pop()
            with suppress(FileNotFoundError, ProcessLookupError):
                pending += _children(pid)
                text = Path(f"/proc/{pid}/smaps_rollup").read_text()
                if fields := text.partition("\nPss:")[2].split():  # An exited process has none.
                    sizes.append(int(fields[0]) / 1_024)
        return sizes

    def peak_mib(self, timeout_s: float) -> float:
        """Waits for the command to exit, and returns the largest sum of `sizes_mib` meanwhile."""
        peak_mib = 0.0
        while self._process.poll() is None:
            elapsed_s = time.monotonic() - self._start_s
            if elapsed_s > timeout_s:
                raise self._failure("timed out")
            peak_mib = max(peak_mib, sum(self.sizes_mib()))
            # Sampling takes CPU time from the command, so a long one is sampled less often.
            time.sleep(min(_SAMPLE_INTERVAL_S_MAX, elapsed_s / 50))
        return peak_mib

    def wait(self) -> Times:
        """Waits for all processes; raises `RuntimeError` if the command fails."""
        if code := self._process.wait(TIMEOUT_S):
            raise self._failure(f"exited with {code}")
        wall_s = time.monotonic() - self._start_s
        with suppress(ChildProcessError):
            while True:
                os.wait()
        return Times(wall_s, _children_cpu_s() - self._earlier_cpu_s)

    def _failure(self, problem: str) -> RuntimeError:
        output = self._log.read_text(errors="replace")[-2_000:]
        return RuntimeError(f"{self._process.args} {problem}:\n{output}")


def _children(pid: int) -> list[int]:
    children: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):
            children += map(int, path.read_text().split())
    return children


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
