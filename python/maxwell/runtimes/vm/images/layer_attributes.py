"""Restores the owners and modes that unpacking an image without root loses.

The headers of the layers are replayed in memory, by the rules that umoci applies on disk. A
*whiteout* `.wh.NAME` deletes NAME from the earlier layers, and an opaque one their whole directory.
"""

from __future__ import annotations

import posixpath
import tarfile
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.erofs_inodes import Inodes

if TYPE_CHECKING:
    from pathlib import Path

_WHITEOUT: Final = ".wh."
_OPAQUE_WHITEOUT: Final = ".wh..wh..opq"
_XATTR_PREFIX: Final = "SCHILY.xattr."
_HOST_XATTRS: Final = ("security.selinux", "trusted.overlay.", "user.overlay.", "com.apple.")
"""These describe the machine that built the image."""
_SYMLINKS_MAX: Final = 255
"""umoci's limit for one path."""
_ID_LIMIT: Final = 2**32 - 1


@dataclass(slots=True)
class _File:
    uid: int = 0
    gid: int = 0
    mode: int = 0o755
    target: str | None = None
    lost: str = ""
    """The kind of attribute that the image cannot hold."""
    children: dict[str, _File] = field(default_factory=dict[str, "_File"])
    written_by: dict[str, int] = field(default_factory=dict[str, int])
    """The last layer that wrote each child, or anything below it."""


class LayerAttributes:
    """The attributes of the files in a stack of layers."""

    def __init__(self) -> None:
        self._root = _File()
        self._layer = 0

    def add_layer(self, path: Path) -> None:
        """Reads the next layer, which umoci has verified. Raises `tarfile.TarError`."""
        self._layer += 1
        try:
            with tarfile.open(path) as archive:
                for member in archive:
                    self._add(member)
        except tarfile.ReadError as error:
            # Go accepts an archive without padding at its end, and some tools write one.
            if not any(text in str(error) for text in ("unexpected end of data", "empty file")):
                raise

    def apply(self, image: Path) -> None:
        """Sets the owners and modes in an image that was packed from the same layers."""
        with image.open("r+b") as output:
            inodes = Inodes(output)
            pending = [(self._root, inodes.root)]
            while pending:
                directory, parent = pending.pop()
                for name, number in inodes.entries(parent).items():
                    if (file := directory.children.get(name)) is not None:
                        inode = inodes.inode(number)
                        inodes.set_attributes(inode, uid=file.uid, gid=file.gid, mode=file.mode)
                        pending.append((file, inode))

    def describe_losses(self) -> list[str]:
        paths: dict[str, list[str]] = {}
        pending = [("", self._root)]
        while pending:
            path, file = pending.pop()
            if file.lost:
                paths.setdefault(file.lost, []).append(path)
            if path != "/dev":  # The guest mounts its own.
                pending += ((f"{path}/{name}", child) for name, child in file.children.items())
        return [
            f"{kind} of {min(found)}{f' and {len(found) - 1:,} more' * (len(found) > 1)}"
            for kind, found in sorted(paths.items())
        ]

    def _add(self, member: tarfile.TarInfo) -> None:
        parent, name = _split(member.name)
        if name.startswith(_WHITEOUT):
            self._remove_lower(self._directory(parent), name)
            return
        if not name:
            return
        directory = self._directory(parent, create=True)
        if member.islnk():
            target_parent, target_name = _split(member.linkname)
            file = self._directory(target_parent).children.get(target_name)
            if file is None or file.children:
                raise tarfile.TarError(f"{member.name!r} is an invalid hard link")
        else:
            file = _from_header(member)
            if member.isdir() and (earlier := directory.children.get(name)):
                file.children, file.written_by = earlier.children, earlier.written_by
        directory.children[name], directory.written_by[name] = file, self._layer

    def _remove_lower(self, top: _File, whiteout: str) -> None:
        """Applies a whiteout, which never hides a file of its own layer."""
        names = top.children if whiteout == _OPAQUE_WHITEOUT else [whiteout.removeprefix(_WHITEOUT)]
        pending = [(top, name) for name in names if name in top.children]
        while pending:
            directory, name = pending.pop()
            if directory.written_by[name] == self._layer:
                child = directory.children[name]
                pending += ((child, inner) for inner in child.children)
            else:
                del directory.children[name]

    def _directory(self, path: str, *, create: bool = False) -> _File:
        """Resolves a path, following symlinks within the image. A missing directory is empty."""
        chain = [("", self._root)]
        pending, link_count = path.split("/")[::-1], 0
        while pending:
            if (name := pending.pop()) == "..":
                del chain[max(1, len(chain) - 1) :]
            elif name not in {"", "."}:
                file = chain[-1][1].children.get(name) or _File()
                if file.target is None:
                    chain.append((name, file))
                    continue
                if (link_count := link_count + 1) > _SYMLINKS_MAX:
                    raise tarfile.TarError(f"{path!r} has too many symlinks")
                pending += file.target.split("/")[::-1]
                if file.target.startswith("/"):
                    del chain[1:]
        if create:
            for (_, parent), (name, file) in pairwise(chain):
                parent.children[name], parent.written_by[name] = file, self._layer
        return chain[-1][1]


def _split(name: str) -> tuple[str, str]:
    return posixpath.split(posixpath.normpath(f"/{name}"))


def _from_header(member: tarfile.TarInfo) -> _File:
    if not (0 <= member.uid < _ID_LIMIT and 0 <= member.gid < _ID_LIMIT):
        raise tarfile.TarError(f"{member.name!r} has the invalid owner {member.uid}:{member.gid}")
    file = _File(member.uid, member.gid, member.mode, member.linkname if member.issym() else None)
    keys = (key for key in member.pax_headers if key.startswith(_XATTR_PREFIX))
    xattrs = [key.removeprefix(_XATTR_PREFIX) for key in keys]
    if member.ischr() or member.isblk():
        file.lost = "the device number"
    elif "security.capability" in xattrs:
        file.lost = "the file capabilities"
    elif not all(name.startswith(_HOST_XATTRS) for name in xattrs):
        file.lost = "the extended attributes"
    return file
