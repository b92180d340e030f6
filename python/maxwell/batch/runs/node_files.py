"""Makes sure that a node that starts in a run directory writes nowhere else."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.batch.audit.signed_files import files_below
from maxwell.batch.runs.signed_settings import SIGNED_PATHS, changed_run
from maxwell.records.api.state_dir import DATABASE_FILE
from maxwell.records.run_directory import NODE_DIR
from maxwell.util.user_file_io import copy_content

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.runs.signed_settings import RunSettings

_JOURNAL_MAGIC: Final = bytes.fromhex("d9d505f920a163d7")
"""Ends an SQLite journal that names a further file, which a rollback deletes."""


def prepare_node_files(run: Path, settings: RunSettings) -> None:
    """Separates the files from those of a copy made with hard links, and drops unsigned settings.

    Raises:
        ConfigError: MX1002 for a file that no node writes. Nothing has been changed.
        OSError: the directory cannot be read or written.
    """
    state = run / NODE_DIR
    if state.is_symlink():
        raise changed_run(run, NODE_DIR)
    shared: list[Path] = []
    for entry in _entries(state):
        if not entry.is_file(follow_symlinks=False) or _is_foreign_journal(entry):
            raise changed_run(run, os.path.relpath(entry.path, run))
        if entry.stat().st_nlink > 1:
            shared.append(Path(entry.path))
    for path in shared:
        _separate(path, state / ".copy")
    for name in set(files_below(state, SIGNED_PATHS)) - settings.files.keys():
        (state / name).unlink()  # A killed command may have left it.


def _separate(path: Path, draft: Path) -> None:
    """Replaces a file with a copy that keeps its holes, which make up most of a VM's disk."""
    draft.unlink(missing_ok=True)
    copy_content(path, draft, is_cancelled=lambda: False)
    shutil.copystat(path, draft)
    draft.replace(path)


def _entries(state: Path) -> Iterator[os.DirEntry[str]]:
    """Yields everything in a tree except its directories."""
    directories = [str(state)]
    while directories:
        with os.scandir(directories.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                else:
                    yield entry


def _is_foreign_journal(entry: os.DirEntry[str]) -> bool:
    """A journal of the state database would replace the rows that have been verified."""
    if not entry.name.endswith("-journal") or entry.stat().st_size < len(_JOURNAL_MAGIC):
        return False
    with open(entry.path, "rb") as file:
        file.seek(-len(_JOURNAL_MAGIC), os.SEEK_END)
        return entry.name == f"{DATABASE_FILE}-journal" or file.read() == _JOURNAL_MAGIC
