"""Runs a load in a child process that cannot outlive this one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Self

from maxwell.cli.doctor_run_checks import STOP_TIMEOUT_S, explain_failure, run_environment
from maxwell.engine.core.temp_dirs import WorkDir

if TYPE_CHECKING:
    from collections.abc import Sequence

# `preexec_fn` is unsafe here, because the GPU monitor has a thread.
_LAUNCHER: Final = (
    "import os, sys; from maxwell.util.parent_death import die_with_parent; "
    "die_with_parent(int(sys.argv[1])) and os.execv(sys.argv[2], sys.argv[2:])"
)


class LoadProcess:
    """Runs Python with `arguments` in a temporary directory, and controls it through its input."""

    def __init__(self, arguments: Sequence[str], **variables: str) -> None:
        self._work = WorkDir()
        root = self._work.directory
        self.directory, self.stdout, self._stderr = root / "work", root / "stdout", root / "stderr"
        self.directory.mkdir()
        with self.stdout.open("wb") as out, self._stderr.open("wb") as err:
            self.child = subprocess.Popen(  # noqa: S603 - our own interpreter and programs
                [sys.executable, "-c", _LAUNCHER, str(os.getpid()), sys.executable, *arguments],
                bufsize=0,
                cwd=self.directory,
                env=run_environment(root) | variables,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
        assert self.child.stdin is not None, "BUG: the load has no input"
        self._input = self.child.stdin

    def send(self, duty_percent: int) -> None:
        """Sets the duty cycle. A load stops unless this is called every few seconds."""
        if not self._input.closed:
            with suppress(BrokenPipeError):
                self._input.write(bytes([duty_percent]))

    def finish(self) -> None:
        """Asks the load to exit."""
        self._input.close()
        self.child.send_signal(signal.SIGCONT)

    def has_exited(self) -> bool:
        return self.child.poll() is not None

    def failure(self) -> str:
        """Explains why the load exited, or else quotes its last message."""
        text = self._stderr.read_text("utf-8", "replace")
        code = self.child.poll()
        if code is None:
            return "; ".join(["the load did not respond in time", *text.splitlines()[-1:]])
        return explain_failure(code, text)[0] if text else f"the load ended with status {code}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()
        # A process in a hung driver survives SIGKILL, so the last wait is bounded too.
        for stop in (self.child.terminate, self.child.kill):
            stop()
            with suppress(subprocess.TimeoutExpired):
                self.child.wait(STOP_TIMEOUT_S)
        self._work.close()
