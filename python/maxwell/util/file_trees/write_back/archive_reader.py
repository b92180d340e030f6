"""Feeds a tar archive to a `WriteBack`, which applies a job's changes to a host directory.

`TarFile.extractall` is unsuitable: its `data` filter rejects the absolute symlinks of a virtual
environment, it blocks on a FIFO at the destination, and a failed write truncates the old file.
"""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import stat
import tarfile
import zlib
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_tarball import file_mode
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.index import cached_by_file, members_of
from maxwell.util.file_trees.archive.skipped_paths import SPECIAL_FILE, SkippedPaths
from maxwell.util.file_trees.archive.untrusted import require_end_marker
from maxwell.util.file_trees.write_back.baseline import (
    Baseline,
    Fingerprint,
    is_bytecode_cache,
    read_fingerprint,
)
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import NOT_DELETED, NOT_WRITTEN, Report
from maxwell.util.file_trees.write_back.writer import WriteBack
from maxwell.util.user_file_io import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator
    from pathlib import Path

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

type ManifestEntry = tuple[int | float | str, ...]
"""`(TYPE,)`, `(TYPE, TARGET)` or `(TYPE, SIZE, MTIME, MODE)`, as the HTTP API sends it."""
type Manifest = dict[str, ManifestEntry]
"""The entries of an archive, by path."""
ORIGIN: Final = "."
"""The member, and the manifest entry, whose comment identifies the archived directory."""
DELETED: Final = "/"
"""The manifest entry that lists the paths that the job has deleted, after a type."""
EXCLUDE: Final = "/exclude"
"""The manifest entry that lists the patterns of the job's `exclude`, after a type."""
DAMAGED: Final = "/damaged"
"""The manifest entry that is present if a power failure may have damaged the job's files."""


def extract_all(source: Path, root: Path) -> Manifest:
    """Extracts an archive into an empty directory.

    Raises:
        OSError: an entry cannot be written; `filename` is its path in the archive.
        tarfile.TarError: the archive is invalid.
    """
    writer = WriteBack(str(root), Baseline(), Policy("new", applies_deletions=False), Report())
    with tarfile.open(source, "r:") as archive:
        for path, error in _put_changes(archive, {}, writer):
            error.filename = path
            raise error
        writer.commit()
        manifest = _manifest(archive)
        for member in archive:
            if member.name == ORIGIN and "comment" in member.pax_headers:
                manifest[ORIGIN] = (stat.S_IFDIR, member.pax_headers["comment"])
        return manifest


def extract_merged(baseline: Path, changes: Path, deleted: Iterable[str], root: Path) -> None:
    """Like `extract_all`, for an archive together with later changes and deletions."""
    writer = WriteBack(str(root), Baseline(), Policy("new", applies_deletions=False), Report())
    with tarfile.open(baseline, "r:") as old, tarfile.open(changes, "r:") as new:
        merged = {path: (tar, member) for tar in (old, new) for path, member in _members(tar)}
        for path in deleted:
            merged.pop(path, None)
        for path, (archive, member) in merged.items():
            _put(archive, member, path, writer)
        writer.commit()


def extract_members(source: Path, paths: Collection[str], root: Path) -> None:
    """Like `extract_all`, for some paths. Only directories among them may exist already."""
    writer = WriteBack(str(root), Baseline(), Policy("new", applies_deletions=False), Report())
    with tarfile.open(source, "r:") as archive:
        for path, member in _members(archive):
            if path in paths:
                _put(archive, member, path, writer)
        writer.commit()


def extract_changes(
    source: Path,
    before: Path | Manifest,
    root: Path,
    policy: Policy,
    *,
    protected: Collection[str] = (),
    patterns: tuple[str, ...] = (),
    is_origin: bool = True,
    deleted: Iterable[str] | None = None,
    failed: SkippedPaths | None = None,
    superseded: Manifest | None = None,
    report: Report | None = None,
) -> tuple[list[str], bool]:
    """Writes back the differences between a job's final archive and the one that it received.

    Unless `root` is the directory that was archived (`is_origin`), a file that is missing from it
    does not count as deleted. If `source` omits unchanged files, `deleted` must list the job's
    deletions. `failed` receives the paths that could not be written. Files that still match
    `superseded` are replaced without a conflict. `report` receives the outcomes.

    Returns:
        Warnings, and whether the content of every file was written.

    Raises:
        OSError: the directory or an archive cannot be opened.
        tarfile.TarError: an archive is invalid. Nothing has been written.
        ValueError: the manifest is invalid.
    """
    before, copied = _with_versions(before) if isinstance(before, dict) else _read_versions(before)
    # The writer replaces or deletes a host file only if it matches `copied` (what the job received)
    # or `written` (what was delivered). If the host lacks a file that they list, the user is taken
    # to have deleted it, and the job's version gets a conflict name, unless the path is `absent`.
    baseline = Baseline(copied=copied, patterns=patterns)
    for path, entry in (superseded or {}).items():
        with suppress(OSError):
            if (version := _fingerprint(entry)).matches(read_fingerprint(root / path)):
                baseline.written[os.fsencode(path)] = version
    if not is_origin:
        baseline.absent = set(baseline.copied)
    writer = WriteBack(str(root), baseline, policy, report or Report(), protected)
    failed = failed or SkippedPaths()
    with source.open("rb") as file, tarfile.open(None, "r:", file) as archive, open_directory(root):
        after = _manifest(archive)
        missing = before.keys() - after.keys()
        # Without `continues_repositories`, the git guard refuses a host `.git` that the baseline
        # lacks. One that an earlier delivery took from this archive is added, to be completed.
        for path in () if policy.continues_repositories else after:
            if os.path.basename(path) == ".git" and _is_extracted_from(after, root, path):
                baseline.written[os.fsencode(path)] = Fingerprint(stat.S_IFDIR | stat.S_IRWXU)
        require_end_marker(file, archive)  # Otherwise the rest would look deleted.
        for path, error in _put_changes(archive, before, writer):
            failed.add(path, error)
    for path in missing if deleted is None else missing.intersection(deleted):
        if refusal := writer.filter.refusal(path, 0):
            writer.report.add(NOT_DELETED, refusal.reason, refusal.path)
        else:
            writer.delete(path)
    writer.commit(is_complete=not failed.has_data)
    return writer.report.take() + failed.warnings(NOT_WRITTEN), not failed.has_data


def files_of(source: Path) -> Manifest:
    """Returns an archive's files and symlinks."""
    with tarfile.open(source, "r:") as archive:
        return {path: _describe(member) for path, member in _members(archive) if not member.isdir()}


def _with_versions(manifest: Manifest) -> tuple[Manifest, dict[bytes, Fingerprint]]:
    return manifest, {os.fsencode(path): _fingerprint(entry) for path, entry in manifest.items()}


@cached_by_file
def _read_versions(source: Path) -> tuple[Manifest, dict[bytes, Fingerprint]]:
    return _with_versions({path: _describe(m) for path, m in members_of(source).items()})


def _is_extracted_from(manifest: Manifest, root: Path, path: str) -> bool:
    """Returns whether a directory has only entries of an archive, with their modification times.

    Sizes are not compared, because git's configuration and index are rewritten.
    """
    unreadable = SkippedPaths()
    with suppress(OSError, ValueError), open_directory(root / path) as fd:
        for entry in walk(fd, unreadable.add, prefix=f"{path}/"):
            found, expected = manifest_entry(entry), manifest.get(entry.path, ())
            if (found[:1], found[2:3]) != (expected[:1], expected[2:3]):
                return False
        return not unreadable.has_data
    return False


def has_new_contents(source: Path, baseline: Path) -> bool:
    """Returns whether an archive has a path or content that `baseline` lacks.

    Times and modes do not count, because copying a node's state directory can change them.
    """
    known = _contents(baseline)
    return any(known.get(path) != content for path, content in _contents(source).items())


def _contents(source: Path) -> dict[str, tuple[object, ...]]:
    found: dict[str, tuple[object, ...]] = {}
    with tarfile.open(source, "r:") as archive:
        for member in archive:
            digest, file = hashlib.sha256(), member.isfile() and archive.extractfile(member)
            while file and (block := file.read(1 << 20)):
                digest.update(block)
            found[member.name] = member.type, member.linkname, digest.digest()
    found.pop(".", None)
    return found


def manifest_entry(entry: TreeEntry) -> ManifestEntry:
    """Returns the description that a directory entry would have in a manifest."""
    status = entry.status
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFLNK:
        return (kind, os.readlink(entry.name, dir_fd=entry.parent_fd))
    if kind == stat.S_IFREG:
        return (kind, status.st_size, status.st_mtime, file_mode(status.st_mode))
    return (kind,)


def _put_changes(
    archive: tarfile.TarFile, before: Manifest, writer: WriteBack
) -> Iterator[tuple[str, OSError]]:
    """Writes the new and changed members, and yields those that fail."""
    for path, member in _members(archive):
        if before.get(path) != _describe(member):
            try:
                _put(archive, member, path, writer)
            except OSError as error:
                yield path, error


def _put(archive: tarfile.TarFile, member: tarfile.TarInfo, path: str, writer: WriteBack) -> None:
    if refusal := writer.filter.refusal(path, member_type(member)):
        if is_bytecode_cache(path) and (member.isdir() or path.endswith(".pyc")):
            return
        if refusal.is_protected:  # The node then keeps the results.
            raise OSError(errno.EPERM, refusal.reason)
        writer.report.add(NOT_WRITTEN, refusal.reason, refusal.path)
        return
    if "/" in path and not writer.baseline.versions(os.path.dirname(path)):
        # An archive from another program need not list directories.
        for parent in itertools.accumulate(path.split("/")[:-1], "{}/{}".format):
            if not writer.baseline.versions(parent):
                writer.put_directory(parent, 0o777)
    mode = member.mode & 0o777 if member.isdir() else file_mode(member.mode)
    put_member(archive, member, path, mode, writer)


def member_type(member: tarfile.TarInfo) -> int:
    """Returns the file type that a member has when it is extracted."""
    return int(_describe(member)[0])


def put_member(
    archive: tarfile.TarFile, member: tarfile.TarInfo, path: str, mode: int, writer: WriteBack
) -> None:
    """Writes a member that the writer's filter has accepted."""
    if member.isdir():
        writer.put_directory(path, mode)
    elif member.issym():
        writer.put_symlink(path, os.fsencode(member.linkname))
    elif content := archive.extractfile(member):  # Also resolves hard links in older archives.
        with content, closing(writer.stage_file(path)) as file:
            while chunk := content.read(CHUNK_BYTES):
                file.write(memoryview(chunk))
            writer.put_file(path, file, mode, nanoseconds(member.mtime))
    else:
        raise OSError(errno.EINVAL, SPECIAL_FILE)


def _members(archive: tarfile.TarFile) -> Iterator[tuple[str, tarfile.TarInfo]]:
    return ((member.name.removeprefix("./"), member) for member in archive if member.name != ".")


def _manifest(archive: tarfile.TarFile) -> Manifest:
    return {path: _describe(member) for path, member in _members(archive)}


def _describe(member: tarfile.TarInfo) -> ManifestEntry:
    if member.isdir():
        return (stat.S_IFDIR,)
    if member.issym():
        return (stat.S_IFLNK, member.linkname)
    return (stat.S_IFREG, member.size, member.mtime, file_mode(member.mode))


def _fingerprint(entry: ManifestEntry) -> Fingerprint:
    match entry:
        case (int(kind), int(size), int(mtime) | float(mtime), int(mode)):
            return Fingerprint(kind | mode, size, nanoseconds(mtime))
        case (int(kind), str(text)):
            target = os.fsencode(text)
            return Fingerprint(kind, len(target), 0, zlib.crc32(target))
        case (int(kind),):
            return Fingerprint(kind)
        case _:
            raise ValueError("invalid list of uploaded files")


def nanoseconds(seconds: float) -> int:
    """Converts a time so that a file with it has the same `st_mtime` again."""
    whole, fraction = divmod(max(-(2**40), min(seconds, 2**40)), 1)
    return int(whole) * 10**9 + round(fraction * 1e9)
