"""Tells each cell of a multi-core command to schedule that command.

The cells coordinate through a shared state file; see `crates/kernel/src/scheduler/multicore.rs`.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.worker_protocol import Message

_HEADER_BYTES: Final = 128
_CORE_BYTES: Final = 19
"""Maximum MessagePack size of one core's state: an array of two 64-bit integers."""


class CoreGroup:
    """The cells that schedule one multi-core command. The first cell holds its balance.

    Raises:
        OSError: the state file cannot be allocated in `directory`.
    """

    def __init__(self, pid: int, cells: Sequence[Cell], directory: Path) -> None:
        self._pid = pid
        self.cells: Final = cells
        self._path = directory / f"cores-{pid}"
        usable = sorted(os.sched_getaffinity(0))
        self.cpus: Final = [
            usable[cell.number % len(usable)] if cell.core is None else cell.core for cell in cells
        ]
        try:
            self._path.write_bytes(bytes(_HEADER_BYTES + _CORE_BYTES * len(cells)))
        except OSError:
            self._path.unlink(missing_ok=True)
            raise

    def spawn(self, message: Message) -> None:
        """Sends the command's `spawn` message to every cell."""
        tree = cast("Message", message["tree"])
        for rank, cell in enumerate(self.cells):
            group = {"path": str(self._path), "cpus": self.cpus, "rank": rank}
            cell.queue({**message, "tree": {**tree, "group": group}})

    def close(self) -> None:
        """Removes an exited command from all cells but the first, and deletes the state file."""
        for cell in self.cells[1:]:
            cell.queue({"op": "kill", "pid": self._pid})
        self._path.unlink(missing_ok=True)
