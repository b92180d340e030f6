"""Keeps a node drained across restarts, as an empty file, which fits on a full disk."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from pathlib import Path

DRAIN_FILE: Final = "cluster.drained"


def is_marked_drained(state: Path) -> bool:
    """Returns whether the node with this state directory was left drained."""
    return (state / DRAIN_FILE).is_file()


def mark_drained(state: Path, *, is_on: bool) -> None:
    """Durably sets or clears the mark, or raises `OSError`."""
    if is_on:
        (state / DRAIN_FILE).touch(0o600)
        sync_path(state / DRAIN_FILE)
    else:
        (state / DRAIN_FILE).unlink(missing_ok=True)
    sync_path(state)
