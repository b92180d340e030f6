"""Runs a standalone daemon as a subprocess, for restart and failure tests."""

from __future__ import annotations

import json
import signal
import sqlite3
from contextlib import closing
from pathlib import Path
from types import TracebackType
from typing import Self

from maxwell.client.sync import SyncNode, connect_sync
from support.node_process import NodeProcess


class DaemonProcess(NodeProcess):
    """A context manager that runs a daemon with a budget of 1 kJ.

    Raises:
        AssertionError: the daemon failed to start; the message contains its log.
    """

    minted = 1_000_000_000

    def __init__(self, state: Path, *options: str) -> None:
        log = state.parent.with_name(f"{state.parent.name}.log")
        super().__init__(state, "--no-web-ui", "--budget", "1kJ", "--cells", "1", *options, log=log)

    def __enter__(self) -> Self:
        self._log.write_text("")
        self.start()
        try:
            self.await_ready()
        except AssertionError:
            self.stop(signal.SIGKILL)
            raise
        self.client: SyncNode = connect_sync(self.state)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.client.close()
        self.returncode = self.stop()

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def log(self) -> str:
        return self._log.read_text()

    def wait(self) -> int:
        return self.process.wait(60)

    def balances(self) -> dict[str, int]:
        return {account.name: account.balance_credits for account in self.client.accounts()}

    def credits(self) -> int:
        """Returns the sum of all balances in the stopped daemon's database."""
        with closing(sqlite3.connect(self.state / "node.db")) as database, database:
            rows = database.execute("SELECT value FROM balances").fetchall()
        database.close()
        return sum(json.loads(value) for (value,) in rows)
