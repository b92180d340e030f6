"""Runs a standalone daemon as a subprocess, for restart and failure tests."""

from __future__ import annotations

import json
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Self

from maxwell.api.state_dir import read_connection_info
from maxwell.client.sync import SyncNode, connect_sync
from support.program import await_true


class DaemonProcess:
    """A context manager that runs a daemon with a budget of 1 kJ.

    Raises:
        AssertionError: the daemon failed to start; the message contains its log.
    """

    minted = 1_000_000_000

    def __init__(self, state: Path, *options: str) -> None:
        self.state = state
        self._options = options
        self._log = state.parent.with_name(f"{state.parent.name}.log")

    def __enter__(self) -> Self:
        argv = ["up", "--state", str(self.state), "--no-web-ui", "--budget", "1kJ", "--cells", "1"]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "maxwell", *argv, *self._options], stderr=log
            )
        await_true("the daemon is ready", self._is_ready)
        self.client: SyncNode = connect_sync(self.state)
        return self

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, self.log
        info = read_connection_info(self.state)
        return info is not None and info.pid == self.pid

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.client.close()
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)
        self.returncode = self.wait()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def log(self) -> str:
        return self._log.read_text()

    def wait(self) -> int:
        return self._process.wait(60)

    def balances(self) -> dict[str, int]:
        return {account.name: account.balance_credits for account in self.client.accounts()}

    def credits(self) -> int:
        """Returns the sum of all balances in the stopped daemon's database."""
        with sqlite3.connect(self.state / "node.db") as database:
            rows = database.execute("SELECT value FROM balances").fetchall()
        database.close()
        return sum(json.loads(value) for (value,) in rows)
