"""Makes an image from another one and the layers that a guest has written, without root.

If possible, the result is a `delta`; otherwise all is unpacked and packed again. In a delta, as few
blocks of the EROFS file system as possible change. New inodes and all new data follow the old file
system. The inode of a changed directory is replaced in place, so the entries that refer to it stay
valid. The data of deleted files remains.
"""

from __future__ import annotations

import hashlib
import os
import stat
import tarfile
from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.disk.erofs_writer import (
    BLOCK_BYTES,
    EXTENDED_PLAIN,
    INODE,
    Entry,
    directory_blocks,
)
from maxwell.runtimes.vm.images.delta import DeltaWriter, file_system_of, open_image, read_delta
from maxwell.runtimes.vm.images.erofs import DEFAULT_PATHS, pack_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.image_file import (
    ImageConfig,
    append_metadata,
    read_metadata,
    replace_metadata,
    trailer_offset,
)
from maxwell.runtimes.vm.images.importer import read_attributes, unpack_layout
from maxwell.runtimes.vm.images.layered_tree import LayeredTree
from maxwell.runtimes.vm.images.staging import no_progress
from maxwell.runtimes.vm.images.tools import require_tools
from maxwell.runtimes.vm.monitors.selection import select_backend
from maxwell.runtimes.vm.storage import file_digest
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.images.image_file import Metadata
    from maxwell.runtimes.vm.images.layered_tree import File

ACTION: Final = "save the image"
_MEDIA_TYPE: Final = "application/vnd.oci.image."
_TAR_TYPES: Final = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
}


def require_layer_tools() -> None:
    require_tools(("umoci", "mkfs.erofs"), "make a template or snapshot")


def apply_layers(base: Path, layers: Sequence[Path], metadata: Metadata, staging: Path) -> Path:
    """Writes an image into the empty directory `staging`. `check_layer` has accepted each layer."""
    output = staging / "image"
    if _write_delta(base, layers, metadata, output):
        append_metadata(output, metadata)
        return output
    with (staging / "base").open("wb") as file:
        file.writelines(_as_layer(base))
    blobs = _write_layout(staging / "layout", [staging / "base", *layers])
    unpack_layout(staging, blobs, ACTION)
    attributes = read_attributes(blobs, ACTION)
    remove_tree(staging / "layout")
    (staging / "base").unlink()
    pack_image(staging / "root", output, {}, ImageConfig(), no_progress)
    replace_metadata(output, metadata)
    attributes.apply(output)
    return output


def _write_delta(base: Path, layers: Sequence[Path], metadata: Metadata, output: Path) -> bool:
    """Writes the image as a delta of `base`, or returns False if it has to be a whole file.

    Root in a guest can read all of its drive, so that must not have a file or variable that one
    template added and a later one removed: it may be a secret.
    """
    if metadata.template and metadata.template.sandbox_id:
        return False  # A snapshot cannot be built again, so a copy of its file must be complete.
    drive = file_system_of(base)
    needs_blocks = bool(layers) or _shows_old_variables(drive, metadata)
    if needs_blocks and select_backend().monitor != "qemu":  # Only QEMU reads qcow2.
        return False
    with open_image(base) as content, output.open("wb") as file:
        delta = DeltaWriter(file, base, content)
        if needs_blocks:
            tree = LayeredTree(Inodes(content), layers)
            if not all(map(tree.find, DEFAULT_PATHS)) or _removes_built_file(tree, drive):
                return False
            write_changes(tree, delta)
        delta.finish()
    return True


def _shows_old_variables(drive: Path, metadata: Metadata) -> bool:
    """Returns whether a guest could read a template's removed variable in the drive's trailer."""
    old = None if read_delta(drive) else read_metadata(drive)
    return bool(old and old.template and old.env.items() - metadata.env.items())


def _removes_built_file(tree: LayeredTree, drive: Path) -> bool:
    """Returns whether the layers delete or replace a file that may be an earlier template's."""
    whole = delta.base if (delta := read_delta(drive)) else drive
    metadata = read_metadata(whole)
    with whole.open("rb") as file:  # Templates' files lie after those of the imported image.
        imported_bytes = 0 if metadata and metadata.template else trailer_offset(file)
    return any(inode.offset >= imported_bytes for inode in tree.removed_inodes())


def _as_layer(image: Path) -> Iterator[bytes]:
    """Yields an image's files as a tar archive. `fsck.erofs` would lose owners and hard links."""
    with open_image(image) as file:
        inodes = Inodes(file)
        paths: dict[int, str] = {}
        pending = [(".", inodes.root)]
        while pending:
            parent, directory = pending.pop()
            for name, number in inodes.entries(directory).items():
                inode = inodes.inode(number)
                if name in {".", ".."} or (kind := _TAR_TYPES.get(stat.S_IFMT(inode.mode))) is None:
                    continue
                member = tarfile.TarInfo(path := f"{parent}/{name}")
                member.type, member.mode = kind, stat.S_IMODE(inode.mode)
                member.uid, member.gid = inode.uid, inode.gid
                member.mtime = inode.modified_unix_s
                if paths.setdefault(number, path) != path:
                    if member.isdir():
                        raise VmError("the base image has a loop of directories", code="MX2103")
                    member.type, member.linkname = tarfile.LNKTYPE, paths[number]
                elif member.isdir():
                    pending.append((path, inode))
                elif member.issym():
                    member.linkname = os.fsdecode(inodes.content(inode))
                elif member.isreg():
                    member.size = inode.size_bytes
                yield member.tobuf(tarfile.GNU_FORMAT)
                if member.size:
                    yield from inodes.parts(inode)
                    yield bytes(-member.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _write_layout(layout: Path, layers: Sequence[Path]) -> list[Path]:
    """Writes an OCI layout whose image is named `image`, and returns the paths of its layers."""
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True)

    def describe(kind: str, digest: str) -> dict[str, object]:
        size = (blobs / digest.removeprefix("sha256:")).stat().st_size
        return {"mediaType": _MEDIA_TYPE + kind, "digest": digest, "size": size}

    def add_json(kind: str, document: object) -> dict[str, object]:
        digest = hashlib.sha256(data := msgspec.json.encode(document)).hexdigest()
        (blobs / digest).write_bytes(data)
        return describe(f"{kind}.v1+json", f"sha256:{digest}")

    digests = [file_digest(layer) for layer in layers]
    paths = [blobs / digest.removeprefix("sha256:") for digest in digests]
    for path, layer in dict(zip(paths, layers, strict=True)).items():
        path.symlink_to(layer.absolute())
    rootfs = {"type": "layers", "diff_ids": digests}
    config = add_json("config", {"os": "linux", "architecture": "amd64", "rootfs": rootfs})
    described = [describe("layer.v1.tar", digest) for digest in digests]
    manifest = add_json("manifest", {"schemaVersion": 2, "config": config, "layers": described})
    manifest["annotations"] = {"org.opencontainers.image.ref.name": "image"}
    index = {"schemaVersion": 2, "manifests": [manifest]}
    (layout / "index.json").write_bytes(msgspec.json.encode(index))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    return paths


def write_changes(tree: LayeredTree, delta: DeltaWriter) -> None:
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
