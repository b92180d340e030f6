"""Saves the deleted database of a run's node through its open connection."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.records.exit_archive import ARCHIVE_FILE, ExitArchive
from maxwell.records.run_marks import hide_from_git

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node.storage.database import Store


def restore_database(store: Store, real_path: Path) -> None:
    """Writes a deleted database again, unless another run or a link has taken its place."""
    if os.path.lexists(real_path) or real_path.resolve() != real_path:
        return
    state = real_path.parent
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    hide_from_git(state)
    store.copy(real_path)
    ExitArchive(state / ARCHIVE_FILE).close()
