"""Applies layers to an EROFS file system, changing as few of its blocks as possible.

New inodes and all new data follow the old file system. The inode of a changed directory is replaced
in place, so the entries that refer to it stay valid. The data of deleted files remains.
"""

from __future__ import annotations

import os
import stat
from collections import Counter
from typing import TYPE_CHECKING

from maxwell.runtimes.vm.disk.erofs_writer import (
    BLOCK_BYTES,
    EXTENDED_PLAIN,
    INODE,
    Entry,
    directory_blocks,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.runtimes.vm.images.delta import DeltaWriter
    from maxwell.runtimes.vm.images.layered_tree import File, LayeredTree


def write_changes(tree: LayeredTree, delta: DeltaWriter) -> None:
    """Writes the files that the tree's layers have changed."""
    changes = list(_changed_files(tree))
    link_counts = Counter(file for file, _ in changes)
    new = [file for file in link_counts if file.inode is None]
    new_offsets = {file: delta.size_bytes + index * INODE.size for index, file in enumerate(new)}
    delta.write(delta.size_bytes, bytes(len(new) * INODE.size))

    def offset_of(file: File) -> int:
        return file.inode.offset if file.inode else new_offsets[file]

    def entry(name: str, file: File) -> Entry:
        number = tree.inodes.number_at(offset_of(file))
        return Entry(os.fsencode(name), number, stat.S_IFMT(file.mode))

    for file, parent in dict(changes).items():
        if stat.S_ISDIR(file.mode):
            children = {".": file, "..": parent} | tree.children(file)
            parts = directory_blocks([entry(name, child) for name, child in children.items()])
            link_count = sum(stat.S_ISDIR(child.mode) for child in children.values())
        else:
            parts, link_count = tree.parts(file), link_counts[file]
        start, size_bytes = delta.size_bytes, 0
        for part in parts:
            delta.write(start + size_bytes, part)
            size_bytes += len(part)
        content = (size_bytes, start // BLOCK_BYTES, 0)
        attributes = (file.uid, file.gid, file.modified_unix_s, 0, link_count)
        delta.write(offset_of(file), INODE.pack(EXTENDED_PLAIN, file.mode, *content, *attributes))
    for offset, data in tree.inodes.superblock_changes(delta.size_bytes):
        delta.write(offset, data)


def _changed_files(tree: LayeredTree) -> Iterator[tuple[File, File]]:
    """Yields each link to a changed file, with its directory. A layer includes all parents."""
    pending = [(tree.root, tree.root)]
    while pending:
        file, parent = pending.pop()
        yield file, parent
        if stat.S_ISDIR(file.mode):
            pending += ((x, file) for x in tree.children(file).values() if x.source is not None)
