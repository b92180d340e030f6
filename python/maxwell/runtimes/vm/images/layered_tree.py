"""Shows an image's files with layers on top, without unpacking either."""

from __future__ import annotations

import posixpath
import stat
import tarfile
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.runtimes.vm.images.erofs_inodes import Inode, Inodes

_WHITEOUT: Final = ".wh."
_NAME_BYTES_MAX: Final = 255
_PART_BYTES: Final = 1 << 20


@dataclass(slots=True, eq=False)
class File:
    """A file of any type. Hard links within a layer share one."""

    mode: int
    uid: int
    gid: int
    modified_unix_s: int
    size_bytes: int
    inode: Inode | None = None
    """Its place in the image, which a changed directory keeps."""
    source: tuple[Path, int] | bytes | None = None
    """The layer and offset of its data, or a symlink's target; None if no layer has it."""
    children: dict[str, File] | None = None
    """None until `LayeredTree.children` has read them."""


class LayeredTree:
    """The result of layers that `check_layer` has accepted. Unchanged files are read on demand."""

    def __init__(self, inodes: Inodes, layers: Iterable[Path]) -> None:
        self.inodes: Final = inodes
        self.root: Final = _from_inode(inodes.root)
        self._removed: list[File] = []
        for layer in layers:
            self.add_layer(layer)

    def add_layer(self, layer: Path) -> None:
        """Raises MX2104 if an image cannot hold one of the entries."""
        files = {".": self.root}
        try:
            with tarfile.open(layer, "r:") as archive:
                for member in archive:
                    parent, name = posixpath.split(member.name)
                    file = files[member.linkname] if member.islnk() else _from_member(member, layer)
                    self._place(self.children(files[parent]), name, file)
                    files[member.name] = file
        except (tarfile.TarError, KeyError, ValueError) as error:
            message = f"cannot save the sandbox's files: an entry is invalid: {error}"
            raise VmError(message, code="MX2104") from None

    def children(self, directory: File) -> dict[str, File]:
        if directory.children is None:
            entries = self.inodes.entries(directory.inode) if directory.inode else {}
            directory.children = {
                name: _from_inode(self.inodes.inode(number))
                for name, number in entries.items()
                if name not in {".", ".."}
            }
        return directory.children

    def find(self, path: str) -> File | None:
        """Looks up a normalized path, without following symlinks."""
        file: File | None = self.root
        for name in filter(None, path.split("/")):
            file = file and self.children(file).get(name)
        return file

    def parts(self, file: File) -> Iterator[bytes]:
        """Yields the content of a regular file or symlink."""
        if file.inode:
            yield from self.inodes.parts(file.inode)
        elif isinstance(file.source, bytes):
            yield file.source
        elif file.source:
            layer, offset = file.source
            with layer.open("rb") as data:
                data.seek(offset)
                for start in range(0, file.size_bytes, _PART_BYTES):
                    yield data.read(min(_PART_BYTES, file.size_bytes - start))

    def removed_inodes(self) -> Iterator[Inode]:
        """Yields the image's files that the layers have deleted or replaced."""
        pending, seen = list(self._removed), set[int]()
        while pending:
            file = pending.pop()
            if file.inode and file.inode.offset not in seen:
                seen.add(file.inode.offset)
                yield file.inode
                pending += self.children(file).values()

    def _place(self, siblings: dict[str, File], name: str, file: File) -> None:
        if name.startswith(_WHITEOUT):
            if deleted := siblings.pop(name.removeprefix(_WHITEOUT), None):
                self._removed.append(deleted)
            return
        if len(name.encode(errors="surrogateescape")) > _NAME_BYTES_MAX:
            raise ValueError("its name is too long")
        earlier = siblings.get(name)
        if earlier and stat.S_ISDIR(earlier.mode) and stat.S_ISDIR(file.mode):
            file.inode, file.children = earlier.inode, earlier.children
        elif earlier:
            self._removed.append(earlier)
        siblings[name] = file


def _from_inode(inode: Inode) -> File:
    return File(inode.mode, inode.uid, inode.gid, inode.modified_unix_s, inode.size_bytes, inode)


def _from_member(member: tarfile.TarInfo, layer: Path) -> File:
    uid, gid, modified_s = member.uid, member.gid, int(member.mtime)
    if min(uid, gid, modified_s) < 0 or max(uid, gid) >> 32 or modified_s >> 63:
        raise ValueError("its owner or time is out of range")
    if member.issym():
        target = member.linkname.encode(errors="surrogateescape")
        return File(stat.S_IFLNK | 0o777, uid, gid, modified_s, len(target), source=target)
    mode = (stat.S_IFDIR if member.isdir() else stat.S_IFREG) | member.mode & 0o7777
    return File(mode, uid, gid, modified_s, member.size, source=(layer, member.offset_data))
