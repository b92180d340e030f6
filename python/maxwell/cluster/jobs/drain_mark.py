"""Keeps a node drained across restarts, in a file that is empty or holds the drain's deadline."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.durability import sync_path
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from pathlib import Path

DRAIN_FILE: Final = "cluster.drained"


def is_marked_drained(state: Path) -> bool:
    return (state / DRAIN_FILE).is_file()


def marked_deadline(state: Path) -> str:
    """Returns the `NodeRow.drain_deadline` that the node was left with."""
    return (state / DRAIN_FILE).read_text(errors="replace") if is_marked_drained(state) else ""


def mark_drained(state: Path, *, is_on: bool, deadline: str = "") -> None:
    """Durably sets or clears the mark, or raises `OSError`."""
    if is_on:  # An empty file can be created even on a full disk.
        write_file(state / DRAIN_FILE, deadline.encode(), secret=True)
        sync_path(state / DRAIN_FILE)
    else:
        (state / DRAIN_FILE).unlink(missing_ok=True)
    sync_path(state)
