"""Runs a daemon with a given configuration file."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.records.api.state_dir import read_connection_info
from support.program import await_true, started


@contextmanager
def running_daemon(folder: Path, text: str | Path, *options: str) -> Iterator[SyncNode]:
    """Runs a daemon with a configuration file, reusing the state directory under `folder`."""
    file = folder / "node.toml"
    if isinstance(text, Path):
        file = text
    else:
        file.write_text(text)
    words = ("up", str(file), "--state", "state", "--no-web-ui", "--cells", "1", *options)
    state = folder / "state"
    with started(*words, cwd=folder) as process:
        await_true(
            (folder / "stderr").read_text() or "the daemon is ready",
            lambda: (card := read_connection_info(state)) is not None and card.pid == process.pid,
            while_runs=process,
        )
        with connect_sync(state) as node:
            yield node
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) in {0, -signal.SIGKILL}, "unless the test killed it"
