"""A content-addressed store for uploaded files, in the state directory.

Each file is stored as `uploads/DIGEST/data`, with a hard link for each name that submissions gave
it. The API process writes files; the engine deletes those that no process needs and no client has
requested for an hour. Both lock the directory, so a file cannot disappear between a client's
existence check and its submission.

Cluster jobs outlive any downtime and are unknown to the engine, so their files are pinned by marker
files in `uploads.pins`. Only a node with a current view of its cluster removes pins.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import re
import shutil
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

from maxwell.client.upload_selection import UploadFile, digest_and_size
from maxwell.errors import ConfigError
from maxwell.util.files import size_text

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Mapping
    from typing import Self

    from maxwell.config import ProcessConfig

UPLOADS_DIR: Final = "uploads"
CLUSTER_KEY_FILE: Final = "cluster.key"
"""Exists in the state directory of every node that has ever been started with `--join`."""
FILE_BYTES_MAX: Final = 1 << 30
"""Maximum size of one upload."""
BYTES_MAX: Final = 8 << 30
"""Maximum total size of all uploads."""
FILES_MAX: Final = 10_000
RETENTION_S: Final = 3_600
"""How long an unused upload is retained after it was last requested."""
DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_HOME: Final = re.compile(rf"/{UPLOADS_DIR}/{DIGEST.pattern}$")
_DATA: Final = "data"
_GATHERED: Final = "files"
_PART: Final = ".part"
NAMES_MAX: Final = 100
"""Maximum number of hard links per upload."""
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class UploadError(ConfigError):
    """An upload cannot be stored."""

    default_code = "MX2022"
    status: ClassVar[int] = 400
    """The HTTP status of the error response."""


class TooLarge(UploadError):
    """The upload exceeds the per-file size limit."""

    status = 413


class InsufficientStorage(UploadError):
    """The upload quota is exhausted, or the disk is full or unwritable."""

    status = 507


class UploadStore:
    """The node's upload store, with per-file and total size limits.

    The directory is created on first use.
    """

    def __init__(
        self, folder: Path, *, file_bytes_max: int = FILE_BYTES_MAX, bytes_max: int = BYTES_MAX
    ) -> None:
        self.folder: Final = folder
        self._pins = folder.with_name(f"{folder.name}.pins")
        self._file_bytes_max = file_bytes_max
        self._bytes_max = bytes_max

    def find(self, digest: str) -> int | None:
        """Returns an upload's size and resets its expiry, or returns None if it is missing."""
        if DIGEST.fullmatch(digest) is None:
            return None
        with _locked(self.folder):
            try:
                os.utime(self.folder / digest)
                return (self.folder / digest / _DATA).stat().st_size
            except FileNotFoundError:
                return None

    def link_as(self, digest: str, name: str) -> Path:
        """Returns a path to an upload, hard-linked under the base name of `name` if possible.

        Raises:
            UploadError: MX2022 if the upload is missing.
        """
        name = os.path.basename(name)
        if self.find(digest) is None:
            raise UploadError(
                f"no such file was uploaded: {name[:80]!r}, SHA-256 {digest[:64]!r}",
                hint="send it first, with PUT /v1/uploads/SHA256",
            )
        data = self.folder / digest / _DATA
        if name in ("", ".", "..") or data.stat().st_nlink > NAMES_MAX:
            return data
        try:
            os.link(data, data.with_name(name))
        except FileExistsError:
            pass  # All files in this directory have the same content.
        except (OSError, ValueError):
            return data  # The file system rejects this name.
        return data.with_name(name)

    def link_directory(self, files: Mapping[str, str]) -> Path:
        """Returns a directory of hard links to uploads. `files` maps names to digests.

        Raises:
            UploadError: MX2022 if an upload is missing or a name is invalid.
        """
        listed = "\0".join(f"{name}/{files[name]}" for name in sorted(files))
        entry_dir = self.folder / hashlib.sha256(listed.encode(errors="replace")).hexdigest()
        data = {name: self.link_as(digest, "") for name, digest in files.items()}
        try:
            with _locked(self.folder):
                (entry_dir / _GATHERED).mkdir(mode=0o700, parents=True, exist_ok=True)
                os.utime(entry_dir)
            for name, content in data.items():
                with suppress(FileExistsError):
                    os.link(content, entry_dir / _GATHERED / name)
                if not (entry_dir / _GATHERED / name).is_file():
                    raise ValueError
        except (OSError, ValueError) as error:
            raise UploadError(
                f"a guest cannot find files at such paths: {', '.join(files)[:80]!r}",
                hint="each is an absolute path with a name at its end, such as /data/x.txt",
            ) from error
        return entry_dir / _GATHERED

    def receive(self, digest: str, size: int) -> UploadWriter:
        """Starts an upload; raises `UploadError` (MX2022) if the file cannot be stored."""
        self.check(digest, size)
        try:
            return UploadWriter(self.folder, digest, size)
        except OSError as error:
            raise _storage_error(self.folder, error) from error

    def check(self, digest: str, size: int) -> None:
        """Raises `UploadError` (MX2022) if the digest is malformed or the file would not fit."""
        if DIGEST.fullmatch(digest) is None:
            raise UploadError(f"not a SHA-256: {digest[:80]!r}", hint="64 digits from 0 to f")
        if not 0 <= size <= self._file_bytes_max:
            raise TooLarge(
                f"a file of {size:,} bytes is too large to be sent: a node takes "
                f"{size_text(self._file_bytes_max)}",
                hint="copy it to the node's machine, and name it there",
            )
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            disk = os.statvfs(self.folder)
            found = (file.stat() for file in self._files())
            sizes = {status.st_ino: status.st_size for status in found}.values()
        except OSError as error:
            raise _storage_error(self.folder, error) from error
        if size > disk.f_bavail * disk.f_frsize:
            raise _storage_error(self.folder, OSError(errno.ENOSPC, ""))
        if sum(sizes) + size > self._bytes_max or len(sizes) >= FILES_MAX:
            raise InsufficientStorage(
                f"the node keeps {len(sizes):,} uploaded files with {sum(sizes):,} bytes, and "
                f"takes {FILES_MAX:,} with {size_text(self._bytes_max)}",
                hint="those that no process needs go after an hour; `maxwell ps` lists processes",
            )

    def add_pinned(self, path: Path) -> str:
        """Stores and pins a copy of a local file, and returns its SHA-256.

        Raises:
            ConfigError: MX1101 if it is unreadable, MX2022 if it cannot be stored.
        """
        digest, size = digest_and_size(path)
        self.discard_if_corrupt(digest)
        if self.find(digest) is None:
            with self.receive(digest, size) as writer:
                for block in UploadFile(path, size).blocks():
                    writer.write(block)
                writer.finish()
        self.pin([digest])
        return digest

    def discard_if_corrupt(self, digest: str) -> None:
        """Deletes a stored file whose content no longer matches its SHA-256."""
        if (
            self.find(digest) is not None
            and digest_and_size(self.folder / digest / _DATA)[0] != digest
        ):
            with _locked(self.folder):
                shutil.rmtree(self.folder / digest, ignore_errors=True)

    def pin(self, digests: Iterable[str]) -> None:
        """Protects stored files from expiry, across restarts.

        Raises:
            UploadError: MX2022 if the disk is full.
        """
        try:
            with _locked(self.folder):
                self._pins.mkdir(mode=0o700, exist_ok=True)
                stored = [d for d in digests if DIGEST.fullmatch(d) and (self.folder / d).exists()]
                new = [self._pins / d for d in stored if not (self._pins / d).exists()]
                for marker in new:
                    marker.touch(0o600)
            if new:
                _sync(self._pins)
        except OSError as error:
            raise _storage_error(self.folder, error) from error

    def migrate_pins(self) -> None:
        """Protects all uploads from expiry if the state directory predates the pins directory."""
        if not self._pins.exists():
            self.pin(folder.name for folder in self._folders())

    def unpin_except(self, needed: Collection[str]) -> None:
        """Removes expiry protection from files whose digests are not in `needed`.

        Recently used files stay protected, because this node may not have seen their job yet.
        """
        with _locked(self.folder):
            recent = {folder.name for folder in self._folders() if not _is_expired(folder)}
            for marker in self._pins.glob("*"):
                if marker.name not in needed and marker.name not in recent:
                    marker.unlink(missing_ok=True)

    def sweep(self, digests: Collection[str]) -> None:
        """Deletes files that are not needed, not pinned, and have been unused for an hour.

        Args:
            digests: the files that local processes need; see `digests_of`.
        """
        with _locked(self.folder):
            for folder in self._folders():
                is_needed = folder.name in digests or (self._pins / folder.name).exists()
                if not is_needed and _is_expired(folder):
                    shutil.rmtree(folder.path, ignore_errors=True)

    def remove_partial(self) -> None:
        """Deletes partial uploads left by a crashed API process."""
        for part in self.folder.glob(f"*{_PART}"):
            part.unlink(missing_ok=True)

    def digests_of(self, processes: Iterable[ProcessConfig]) -> set[str]:
        """Returns the digests of uploads that the processes use as modules or inputs."""
        files = (
            file
            for process in processes
            for file in (process.module, process.stdin, *(entry.host for entry in process.dirs))
            if file
        )
        start = f"{self.folder}/"
        return {
            os.fspath(file).removeprefix(start).partition("/")[0]
            for file in files
            if os.fspath(file).startswith(start)
        }

    def strip_store_paths(self, text: str) -> str:
        """Replaces upload store paths in a message with the client's file names."""
        return re.sub(rf"{re.escape(str(self.folder))}/{DIGEST.pattern}/", "", text)

    def _folders(self) -> Generator[os.DirEntry[str]]:
        with suppress(FileNotFoundError), os.scandir(self.folder) as entries:
            yield from (entry for entry in entries if DIGEST.fullmatch(entry.name))

    def _files(self) -> Generator[Path]:
        """Yields every file that counts against the storage quota."""
        for folder in self._folders():
            entry_dir = Path(folder.path)
            # Hard links created by `link_directory` can outlive the original uploads.
            yield from (
                [entry_dir / _DATA]
                if (entry_dir / _DATA).exists()
                else entry_dir.glob(f"{_GATHERED}/*")
            )
        yield from self.folder.glob(f"*{_PART}")


class UploadWriter:
    """An upload in progress, with an expected digest and size. Discarded unless finished.

    Raises:
        OSError: the temporary file cannot be created.
    """

    def __init__(self, folder: Path, digest: str, size: int) -> None:
        self._folder = folder
        self._digest = digest
        self._size = size
        self._length = 0
        self._hash = hashlib.sha256()
        fd, name = tempfile.mkstemp(_PART, dir=folder)
        self._file = os.fdopen(fd, "wb", buffering=0)
        self._path = Path(name)
        try:
            # Set the final size now, so that concurrent uploads count it against the quota.
            self._file.truncate(size)
        except OSError:
            self.__exit__()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._path.unlink(missing_ok=True)

    def write(self, data: bytes) -> None:
        """Appends data; raises `UploadError` (MX2022) if the disk is full."""
        self._hash.update(data)
        self._length += len(data)
        if self._length > self._size:
            return  # `finish` reports the size mismatch.
        try:
            left = memoryview(data)
            while left:
                left = left[self._file.write(left) :]
        except OSError as error:
            raise _storage_error(self._folder, error) from error

    def finish(self) -> None:
        """Verifies the upload's size and digest and stores it durably.

        Raises:
            UploadError: MX2022 on a mismatch, or if the disk is full.
        """
        actual_digest = self._hash.hexdigest()
        if self._length != self._size or actual_digest != self._digest:
            raise UploadError(
                f"not the file that was announced: {self._length:,} bytes, SHA-256 {actual_digest}",
                hint="it may have changed while it was sent: send it again",
            )
        entry_dir = self._folder / self._digest
        try:
            os.fsync(self._file.fileno())
            with _locked(self._folder):
                entry_dir.mkdir(mode=0o700, exist_ok=True)
                if not (entry_dir / _DATA).exists():
                    self._path.rename(entry_dir / _DATA)
                os.utime(entry_dir)
            for folder in (entry_dir, self._folder):
                _sync(folder)
        except OSError as error:
            raise _storage_error(self._folder, error) from error


def display_name(module: str) -> str:
    """Returns a module's display name, without the upload store's path."""
    folder, _, name = module.rpartition("/")
    return name if _HOME.search(folder) is not None else module


def _is_expired(folder: os.DirEntry[str]) -> bool:
    return folder.stat().st_mtime < time.time() - RETENTION_S


@contextmanager
def _locked(folder: Path) -> Generator[None]:
    """Holds an exclusive inter-process lock on the directory, if it exists."""
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield
        return
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _sync(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _storage_error(folder: Path, error: OSError) -> InsufficientStorage:
    """Converts a write error to a user-facing error."""
    what = "the disk is full" if error.errno in _FULL else error.strerror or str(error)
    return InsufficientStorage(
        f"the node cannot keep files in {folder}: {what}",
        hint="free some space there, or start it with --state on a larger disk",
    )
