"""Keeps the clock by which disks expire in a file, because standalone runs have no database."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from maxwell.records.node_clock import ClockState, NodeClock
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path


def update_clock(disks: Path) -> NodeClock:
    """Returns the clock of a directory of disks, and saves its current reading if possible.

    Without a usable history, all ages start now. Concurrent writers see the same clocks, so any of
    them may win.
    """
    path, state = disks.with_suffix(".clock"), ClockState.at(0)
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        if (saved := msgspec.json.decode(path.read_bytes(), type=ClockState)).periods:
            state = saved
    clock = NodeClock(SYSTEM_CLOCK, state)
    clock.settle()
    with suppress(OSError):
        put_file(path, msgspec.json.encode(clock.state))
    return clock
