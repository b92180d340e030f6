"""Validates a tar archive from an untrusted client or job before it is extracted."""

from __future__ import annotations

import os
import re
import tarfile
from typing import IO, TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import DEPTH_MAX, is_internal_link
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

ENTRY_BYTES: Final = 4_096
"""The disk space that is counted for each entry in addition to its content."""
_EXTENSION_BYTES_MAX: Final = 16 << 10
"""The size limit of an extended header, which holds at most two paths."""
_EXTENSIONS_MAX: Final = 2
"""The number of extended headers before one entry: a long name and a long link target."""
_EXTENSION_TYPES: Final = (tarfile.XHDTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK)
_UNSUPPORTED_RECORD: Final = re.compile(rb"\d (?:size=|GNU\.sparse)|\d{256}")
"""Matches records that override a file's size, and digit runs that `tarfile` parses slowly."""


def check_archive(source: Path, bytes_max: int) -> int:
    """Returns the disk space that an archive needs when it is extracted.

    Accepts only regular files, directories and symlinks that stay inside the tree.

    Raises:
        tarfile.TarError: the archive is invalid, or needs more than `bytes_max`.
    """
    for count, header in enumerate(checked_headers(source), 1):
        if header.isdev():
            raise _unsupported(header)
        if count * ENTRY_BYTES > bytes_max:
            raise _too_large(bytes_max)
    paths: set[str] = set()
    total = 0
    try:
        with tarfile.open(source, "r:") as archive:
            for member in archive:
                if member.name == ".":
                    continue
                path = checked_path(member)
                if member.issym() and not is_internal_link(path, member.linkname):
                    raise tarfile.TarError(f"{path[:80]!r} is a {OUTSIDE_LINK}")
                total += member.size
                while path and path not in paths:  # Extraction creates missing parents.
                    paths.add(path)
                    total += ENTRY_BYTES + len(path)
                    path = os.path.dirname(path)
                if total > bytes_max:
                    raise _too_large(bytes_max)
    except (ValueError, OverflowError) as error:
        raise tarfile.TarError(f"invalid header: {error}") from error
    return total


def checked_path(member: tarfile.TarInfo) -> str:
    """Returns a member's relative path, or raises `TarError` if that or its time is invalid."""
    path = member.name.removeprefix("./")
    parts = [] if member.name == "." else path.split("/")
    if {"", ".", ".."} & set(parts) or "\0" in path + member.linkname or len(parts) > DEPTH_MAX:
        raise tarfile.TarError(f"invalid path {path[:80]!r}")
    if not -(2**40) < member.mtime < 2**40:
        raise tarfile.TarError(f"{path[:80]!r} has an invalid modification time")
    return path


def checked_headers(source: Path) -> Iterator[tarfile.TarInfo]:
    """Yields each entry's header, unless `tarfile` could spend unbounded time or memory on it."""
    extensions = 0
    length = source.stat().st_size
    with source.open("rb") as file:
        while (block := file.read(tarfile.BLOCKSIZE)).strip(b"\0"):
            header = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
            end = file.tell() + header.size + -header.size % tarfile.BLOCKSIZE
            if header.size < 0 or end > length:
                raise tarfile.TarError("truncated archive")
            if header.type in _EXTENSION_TYPES:
                extensions += 1
                if (
                    extensions > _EXTENSIONS_MAX
                    or header.size > _EXTENSION_BYTES_MAX
                    or (
                        header.type == tarfile.XHDTYPE
                        and _UNSUPPORTED_RECORD.search(file.read(end - file.tell()))
                    )
                ):
                    raise tarfile.TarError("unsupported extended header")
            elif header.type == tarfile.REGTYPE or (
                (header.isdir() or header.issym() or header.isdev()) and not header.size
            ):
                extensions = 0
                yield header
            else:
                raise _unsupported(header)
            file.seek(end)


def require_end_marker(file: IO[bytes], archive: tarfile.TarFile) -> None:
    """Checks an archive that has been read. `tarfile` takes a truncated header for the end."""
    if os.pread(file.fileno(), tarfile.BLOCKSIZE, archive.offset) != bytes(tarfile.BLOCKSIZE):
        raise tarfile.ReadError("truncated archive")


def _unsupported(header: tarfile.TarInfo) -> tarfile.TarError:
    return tarfile.TarError(f"{header.name[:80]!r} is not a regular file, directory or symlink")


def _too_large(bytes_max: int) -> tarfile.TarError:
    return tarfile.TarError(f"it needs more than {size_text(bytes_max)}")
