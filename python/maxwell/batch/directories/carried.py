"""Keeps the attempt directories of other runs out of the copy that a cluster's jobs receive.

They stay in place on the submitting node, until the results of an attempt claim them.
"""

from __future__ import annotations

import os
import re
import stat
from typing import TYPE_CHECKING

from maxwell.batch.directories.prepared import check_unchanged
from maxwell.batch.directories.records import RECORDS_DIR, current_record
from maxwell.config.escalation import ATTEMPT

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.config.tasks import TaskTemplate
    from maxwell.records.directory_use import DirectoryUse
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry


class EarlierAttempts:
    """Selects them by the form of `--workdir`, because a retry does not send its task list.

    Args:
        root: the carried directory, without links.
        workdir: the part of the working directory that has no placeholders, relative to `root`.
        tasks: a template whose directories are exclusive.
    """

    def __init__(self, root: Path, workdir: str, tasks: TaskTemplate) -> None:
        self._root = root
        self._base = root / workdir
        self._run_id = tasks.run_id
        varying, self._below = tasks.split_at_last_placeholder()
        varying = os.path.normpath(varying)
        self._depth = varying.count("/") + 1
        pattern = re.escape(varying).replace(re.escape(f"{{{ATTEMPT}}}"), r"\d+")
        for name in (*tasks.columns, *tasks.provided):
            pattern = pattern.replace(re.escape(f"{{{name}}}"), ".*")
        self._pattern = re.compile(pattern, re.DOTALL)

    def is_excluded(self, entry: TreeEntry) -> bool:
        """Returns whether to omit an entry and its contents.

        Raises:
            ConfigError: MX1015 if it has both the user's files and another run's work.
        """
        if not stat.S_ISDIR(entry.status.st_mode):
            return False
        path = self._root / entry.path
        if not path.parent.is_relative_to(self._base):
            return False
        if entry.name == RECORDS_DIR:
            return True
        record = current_record(path)
        if record is None or record.use.run_id == self._run_id:
            return False
        if has_form := self._has_form(path, record.use):
            check_unchanged(path, self._run_id)
        return has_form and record.is_created

    def _has_form(self, path: Path, use: DirectoryUse) -> bool:
        """Returns whether a path, without any suffix from being set aside, matches `--workdir`."""
        original_name = path.name.partition(f".{use.run_id}")[0]
        parts = (*path.parent.relative_to(self._base).parts, original_name)
        for depth in (self._depth, use.depth):  # They differ if a value has slashes.
            varying, below = parts[:depth], parts[depth:]
            if below == self._below[: len(below)] and self._pattern.fullmatch("/".join(varying)):
                return True
        return False
