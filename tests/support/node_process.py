"""Starts and stops `maxwell up` for tests."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from maxwell.records.api.state_dir import read_connection_info
from support.program import HANG_S, await_true


class NodeProcess:
    """A node that can be started and stopped repeatedly on one state directory.

    Args:
        state: the state directory.
        options: further arguments for `maxwell up`.
        log: the file that collects the node's output; by default, one beside `state`.
        environ: the whole environment; by default, that of this process at each start.
        inside: a command prefix, for example to enter a namespace.
    """

    def __init__(
        self,
        state: Path,
        *options: object,
        log: Path | None = None,
        environ: Mapping[str, str] | None = None,
        inside: tuple[str, ...] = (),
    ) -> None:
        self.state = state
        self.name = state.name
        self._program = [*inside, sys.executable, "-m", "maxwell"]
        self._argv = ["up", "--state", str(state), *map(str, options)]
        self._log = log or state.with_suffix(".log")
        self._environ = environ

    def launch(
        self, arguments: list[str], environ: Mapping[str, str] | None, log: Path
    ) -> subprocess.Popen:
        """Starts the process. The node image's `systemd_plugin` replaces this."""
        with log.open("ab") as file:
            return subprocess.Popen(
                [*self._program, *arguments],
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                process_group=0,
            )

    def start(self, *options: str) -> None:
        self.process = self.launch([*self._argv, *options], self._environ, self._log)

    def is_ready(self) -> bool:
        """Returns whether the node accepts requests, and fails with its log if it has exited."""
        assert self.process.poll() is None, self._log.read_text()
        connection = read_connection_info(self.state)
        return connection is not None and connection.pid == self.process.pid

    def await_ready(self) -> None:
        await_true(f"{self.name} accepts requests", self.is_ready)

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Signals the node unless it has exited, and returns its exit status."""
        self.process.send_signal(number)
        try:
            return self.process.wait(HANG_S)
        finally:
            self.process.kill()
            self.process.wait()
