"""Saves unpacking a batch's large directory for each of its jobs.

Where it may mount, a node unpacks one `shared` tree and gives each job an overlay of it. Otherwise,
a finished job's directory becomes one of the `spares`, which is reset for a later job.
"""

from __future__ import annotations

import os
import secrets
import threading
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.node.storage.power_failures import damage_mark, unflushed_boots
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from maxwell.util.file_trees.overlay import LAYERS_DIR, Overlay
from maxwell.util.file_trees.reusable_tree import ReusableTree
from maxwell.util.syscalls import unshare_mounts

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.util.clock import Clock

JOBS_DIR: Final = "jobs"
"""The parent of the jobs' working directories, relative to the node's state directory."""
IDLE_S: Final = 30.0


def enable_overlays(root: Path, boot_id: str) -> bool:
    """Enters a mount namespace if permitted, and restores the overlays of the node's last run.

    Call it before starting any thread or process. The mounts vanish with the last of those.
    An overlay that a power failure may have damaged becomes a plain directory of its changes.
    """
    try:
        unshare_mounts()
    except OSError:
        return False
    has_lost_power = bool(unflushed_boots(root.parent, boot_id))
    for layers in root.glob(f"{LAYERS_DIR}/*"):
        directory = root / layers.name
        if has_lost_power or damage_mark(directory).exists():
            Overlay(directory).dissolve()
            continue
        with suppress(OSError):  # Saving the job's results reports it.
            Overlay(directory).mount()
    return True


class TreePool:
    """Holds trees below `root`, and their last times of use. Methods block, in any thread."""

    def __init__(self, root: Path, clock: Clock, *, may_mount: bool) -> None:
        self._root, self._directory, self._clock = root, root / "spare", clock
        self._may_mount = may_mount
        self._by_source: dict[Path, Path] = {}
        """Omits the shared trees of earlier runs, which a power failure may have damaged."""
        self.shared: Final = dict.fromkeys(root.glob("shared/*"), clock.monotonic_s())
        self.in_use: Final[dict[Path, ReusableTree]] = {}
        self.spares: Final[dict[ReusableTree, float]] = {}
        self._numbers = count()
        self._filling = threading.Lock()  # A job that waits for it may get a spare instead.
        remove_tree(self._directory)

    def mount(self, source: Path, path: Path) -> bool:
        """Shows an archive's contents at `path` as an overlay; returns False if it cannot."""
        with self._filling:
            if not self._may_mount:
                return False
            if (tree := self._by_source.get(source)) is None:
                tree = self._root / "shared" / secrets.token_hex(8)
                self.shared[tree] = self._clock.monotonic_s()
                tree.mkdir(mode=0o700, parents=True)
                self._by_source[source] = ReusableTree(source, tree).path
            self.shared[tree] = self._clock.monotonic_s()
            try:
                Overlay(path).create(tree)
            except OSError:
                Overlay(path).dissolve()
                return False
            return True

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
        """Makes a directory a spare, if a scan after its job's exit has found what to reset."""
        Overlay(path).dissolve()
        if (tree := self.in_use.pop(path, None)) and tree.changed is not None:
            with suppress(OSError):
                self._directory.mkdir(mode=0o700, exist_ok=True)
                tree.path = path.rename(self._directory / str(next(self._numbers)))
                self.spares[tree] = self._clock.monotonic_s()

    def trim(self, *, is_disk_full: bool) -> None:
        """Deletes the trees that have been idle for `IDLE_S`, or whose space is needed."""
        with self._filling, suppress(OSError):  # A link may vanish while it is read.
            links = (layers / "lower" for layers in self._root.glob(f"{LAYERS_DIR}/*"))
            used = {os.path.basename(os.path.realpath(link)) for link in links}
            for path, since_s in self.shared.copy().items():
                if path.name in used:
                    self.shared[path] = self._clock.monotonic_s()
                elif is_disk_full or self._clock.monotonic_s() - since_s >= IDLE_S:
                    self._by_source = {k: v for k, v in self._by_source.items() if v != path}
                    del self.shared[path]
                    remove_tree(path)
        for tree, since_s in self.spares.copy().items():
            is_due = is_disk_full or self._clock.monotonic_s() - since_s >= IDLE_S
            if is_due and self.spares.pop(tree, None) is not None:
                remove_tree(tree.path)
