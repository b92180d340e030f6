"""A directory that shows a shared tree (the layer `lower`), and stores its changes in `upper`.

Mounting needs `CAP_SYS_ADMIN`. A user namespace does not serve: its overlays cannot rename a
directory of the shared tree. See the kernel's `Documentation/filesystems/overlayfs.rst`.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import open_directory, remove_tree, walk
from maxwell.util.syscalls import mount_overlay, unmount

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

LAYERS_DIR: Final = "layers"
_OPTIONS: Final = "redirect_dir=on,index=off,metacopy=off,volatile"
"""Without `volatile`, each unmount would flush the whole file system."""
_REPLACED: Final = frozenset({"trusted.overlay.opaque", "trusted.overlay.redirect"})
"""Attributes of a directory that hides the shared one at its path, instead of merging with it."""


class Overlay:
    """The overlay at `path`, whose layers outlive the mount. Methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self._path, self._layers = path, path.parent / LAYERS_DIR / path.name

    def exists(self) -> bool:
        return self._layers.exists()

    def create(self, shared: Path) -> None:
        """Mounts a new overlay over a tree that must no longer change."""
        (self._layers / "upper").mkdir(mode=0o700, parents=True)
        (self._layers / "lower").symlink_to(os.path.relpath(shared, self._layers))
        # Without attributes or free space, the kernel would mount it with fewer features.
        os.setxattr(self._layers, "trusted.maxwell", b"")
        self.mount()
        os.utime(self._path)

    def mount(self) -> None:
        """Mounts existing layers, which must not have been through a power failure."""
        remove_tree(self._layers / "work")  # It marks a volatile overlay as used.
        (self._layers / "work").mkdir(exist_ok=True)
        with open_directory(self._layers) as fd:  # Its path may contain separators.
            layers = (f"{one}dir=/proc/self/fd/{fd}/{one}" for one in ("lower", "upper", "work"))
            mount_overlay(str(self._path), ",".join((*layers, _OPTIONS)))

    def require_mount(self) -> None:
        """Fails if there are layers that the directory does not show."""
        if self.exists() and not self._path.is_mount():
            raise OSError(errno.EPERM, "the node can no longer mount the job's directory")

    def scan(self, shared_paths: Iterable[str]) -> set[str]:
        """Returns the paths that may differ from the shared tree, and their parents."""
        changed, replaced = set[str](), set[str]()
        with open_directory(upper := self._layers / "upper") as fd:
            for entry in walk(fd, lambda path, _: replaced.add(path)):
                is_directory = stat.S_ISDIR(entry.status.st_mode)
                is_merged = is_directory and _REPLACED.isdisjoint(os.listxattr(upper / entry.path))
                (changed if is_merged else replaced).add(entry.path)
        for path in shared_paths:  # An archive lists a directory before its contents.
            if path.rpartition("/")[0] in replaced:
                replaced.add(path)
        return changed | replaced

    def dissolve(self) -> None:
        """Leaves a plain directory with only the changes, if there is an overlay. Never fails."""
        if self.exists():
            with suppress(OSError):
                unmount(str(self._path))
            with suppress(OSError):
                (self._layers / "upper").rename(self._path)
            remove_tree(self._layers)
