"""Describes copies to and from a running job, which either client can then run."""

from __future__ import annotations

import errno
import os
import stat
import tarfile
import time
from typing import IO, TYPE_CHECKING, Final
from urllib.parse import quote

from maxwell.client.file_transfer import Download, Upload, local_errors, missing_files
from maxwell.client.requests import process_path
from maxwell.errors import ConfigError
from maxwell.records.api.auth_token import TOKEN_FILE
from maxwell.records.api.state_dir import LOCK_FILE
from maxwell.util.file_trees.archive.directory_tarball import END_MARKER
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.archive.tar_stream import header, padding, stream_path, top_name
from maxwell.util.file_trees.write_back.report import NOT_COPIED, Report
from maxwell.util.file_trees.write_back.requested_copy import Destination, open_checked
from maxwell.util.user_file_io import CHUNK_BYTES, size_text

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

type AnyPath = str | os.PathLike[str]
READ_BYTES_MAX: Final = 1 << 30
"""The default limit of `read_file`, since the job decides how large a file is."""
_OVERHEAD_BYTES: Final = 8 * tarfile.BLOCKSIZE
"""A file's header, two extended headers with their content, padding and the end marker."""


def archive_url(job: str, path: AnyPath, user: str | None = None, **flags: bool) -> str:
    """Returns the URL path of a job's file or directory."""
    query = "".join(f"&{flag}=1" for flag, is_set in flags.items() if is_set)
    query += f"&user={quote(os.fsencode(user))}" if user else ""
    return process_path(job, f"/archive?path={quote(os.fsencode(_text(path)))}{query}")


def read_file(job: str, path: AnyPath, *, bytes_max: int = READ_BYTES_MAX) -> Download[bytes]:
    """Reads a regular file, following symlinks inside the job."""
    what = f"read {job}:{_text(path)}"

    def check_size(size: int, overhead: int = _OVERHEAD_BYTES) -> None:
        if size > bytes_max + overhead:
            reason = f"it exceeds {size_text(bytes_max)}; raise bytes_max or use copy_out"
            raise OSError(errno.EFBIG, reason)

    def content(file: IO[bytes], _report: Report) -> bytes:
        with open_checked(file, top_name(_text(path))) as (archive, members):
            if not (members[""].isfile() and (found := archive.extractfile(members[""]))):
                raise tarfile.TarError("expected a regular file")
            check_size(members[""].size, 0)
            return found.read()

    return Download(archive_url(job, path, file=True), what, content, check_size=check_size)


def write_file(job: str, path: AnyPath, data: bytes | str, *, mode: int | None = None) -> Upload:
    """Replaces or creates a file and its parents. By default, an existing file keeps its mode."""
    if mode is not None and not 0 < mode <= 0o777:
        raise ConfigError(
            f"mode: invalid value {mode:#o}", code="MX1006", hint="use 0o644 or 0o755"
        )
    content = memoryview(data.encode() if isinstance(data, str) else data).cast("B")
    member = tarfile.TarInfo("file")
    member.size, member.mode = len(content), mode or 0

    def blocks() -> Generator[bytes]:
        yield header(member, time.time_ns())
        for start in range(0, len(content), CHUNK_BYTES):
            yield bytes(content[start : start + CHUNK_BYTES])
        yield padding(len(content)) + END_MARKER

    return Upload(archive_url(job, path, file=True), f"write {job}:{_text(path)}", blocks())


def copy_in(
    job: str, source: AnyPath, path: AnyPath, *, follow_link: bool = False, user: str | None = None
) -> Upload:
    """Copies a local file or directory to a job, with the rules of `docker cp`."""
    source, skipped = _text(source), SkippedPaths()

    def is_state(entry: TreeEntry) -> bool:
        """Keeps a node's token from the job, unless its directory is the source itself."""
        found = stat.S_ISDIR(entry.status.st_mode) and all(
            os.access(f"{entry.name}/{name}", os.F_OK, dir_fd=entry.parent_fd)
            for name in (LOCK_FILE, TOKEN_FILE)
        )
        if found:
            skipped.add(entry.path, OSError(errno.EPERM, "a node's state directory"))
        return found

    return Upload(
        archive_url(job, path, user, rename=True),
        f"copy to {job}:{_text(path)}",
        stream_path(
            os.path.realpath(source) if follow_link else source, top_name(source), skipped, is_state
        ),
        lambda: skipped.warnings(NOT_COPIED),
    )


def copy_out(
    job: str,
    path: AnyPath,
    destination: AnyPath,
    *,
    follow_link: bool = False,
    user: str | None = None,
) -> Download[None]:
    """Copies a job's file or directory to a local path, with the rules of `docker cp`."""
    what = f"copy {job}:{_text(path)}"
    with missing_files(), local_errors(what):
        target = Destination(_text(destination), top_name(_text(path)))
    url = archive_url(job, path, user, follow=follow_link)
    return Download(url, what, target.extract, directory=target.directory)


def _text(path: AnyPath) -> str:
    if not (text := os.fsdecode(path)) or "\0" in text:
        raise ConfigError(
            f"invalid path {text!r}", code="MX1006", hint="use . for the working directory"
        )
    return text
