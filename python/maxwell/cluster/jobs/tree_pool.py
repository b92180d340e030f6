"""Keeps the directories of a batch's finished jobs for its next ones."""

from __future__ import annotations

import threading
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.file_trees.archive.directory_walk import remove_tree
from maxwell.file_trees.reusable_tree import ReusableTree

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.util.clock import Clock

IDLE_S: Final = 30.0


class TreePool:
    """Holds spare trees in `directory`. Its methods block, and may run in several threads."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory, self._clock = directory, clock
        self.in_use: Final[dict[Path, ReusableTree]] = {}
        self.spares: Final[dict[ReusableTree, float]] = {}
        self._numbers = count()
        self._filling = threading.Lock()  # A job that waits for it may get a spare instead.
        remove_tree(directory)

    def take(self, source: Path, path: Path) -> None:
        """Gives an empty directory the contents of an archive, or raises `OSError`."""
        with self._filling:
            for tree in reversed([*self.spares]):
                if tree.source == source and self.spares.pop(tree, None) is not None:
                    with suppress(OSError):
                        tree.reset(path)
                        break
                    remove_tree(tree.path)
                    path.mkdir(mode=0o700, exist_ok=True)
            else:
                tree = ReusableTree(source, path)
            self.in_use[path] = tree

    def release(self, path: Path) -> None:
        """Moves a directory to the pool, if it was scanned after its job had exited."""
        if (tree := self.in_use.pop(path, None)) and tree.changed is not None:
            with suppress(OSError):
                self._directory.mkdir(mode=0o700, exist_ok=True)
                tree.path = path.rename(self._directory / str(next(self._numbers)))
                self.spares[tree] = self._clock.monotonic_s()

    def trim(self, *, is_disk_full: bool) -> None:
        """Deletes the trees that have been idle for `IDLE_S`, or whose space is needed."""
        for tree, since_s in self.spares.copy().items():
            is_due = is_disk_full or self._clock.monotonic_s() - since_s >= IDLE_S
            if is_due and self.spares.pop(tree, None) is not None:
                remove_tree(tree.path)
