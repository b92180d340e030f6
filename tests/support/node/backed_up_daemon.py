"""Runs a daemon whose state a test backs up and restores."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.records.api.state_dir import read_connection_info
from support.program import await_true


def cli_argv(*given: object) -> list[str]:
    return [sys.executable, "-m", "maxwell", *map(str, given)]


def call(*given: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(cli_argv(*given), capture_output=True, text=True, check=False)


@contextmanager
def running_daemon(folder: Path) -> Iterator[SyncNode]:
    options = ("--no-web-ui", "--budget", "1kJ", "--cells", 1, "--quiet")
    process = subprocess.Popen(cli_argv("up", "--state", folder, *options))
    try:
        await_true(
            "the daemon is ready",
            lambda: (card := read_connection_info(folder)) and card.pid == process.pid,
        )
        with connect_sync(folder) as node:
            yield node
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
