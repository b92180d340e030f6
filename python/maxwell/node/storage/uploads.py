"""A content-addressed store for uploaded files, in the state directory.

Each file is stored as `uploads/DIGEST/data`, with a hard link for each file name used in a
submission. The API process writes files; the engine deletes files that no process needs and no
client has requested for an hour. Both processes lock the directory, so a file cannot disappear
between a client's existence check and its submission.

Cluster jobs outlive any downtime and are unknown to the engine, so their files are pinned by marker
files in `uploads.pins`. Only a node with a current view of its cluster removes pins.

That store is the operator's. Each root grant has its own store and quota, which shares no file with
another, in `uploads.grants/ID/uploads`.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import re
import secrets
import shutil
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

from maxwell.client.upload_selection import UploadFile, digest_and_size
from maxwell.errors import ConfigError
from maxwell.node.storage.stored_clock import read_clock
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.durability import sync_path
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from maxwell.util.file_trees.archive.index import cached_by_file
from maxwell.util.file_trees.directory_quota import Usage
from maxwell.util.file_trees.tenant_space import tenant_limit, tenant_space
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterable, Mapping
    from typing import Self

    from maxwell.config import ProcessConfig
    from maxwell.util.clock import Clock

CLUSTER_KEY_FILE: Final = "cluster.key"
"""Exists in the state directory of every node that has ever been started with `--join`."""
FILE_BYTES_MAX: Final = 1 << 30
BYTES_MAX: Final = 8 << 30
"""Maximum total size of the operator's uploads."""
GRANT_BYTES_MAX: Final = 2 << 30
"""Maximum total size of one grant's uploads."""
FILES_MAX: Final = 10_000
"""Maximum number of uploads of the operator, and of each grant."""
RETENTION_S: Final = 3_600
"""How long an unused upload is retained after it was last requested."""
DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_DATA: Final = "data"
_LINKS_DIR: Final = "files"
_PART: Final = ".part"
NAMES_MAX: Final = 100
"""Maximum number of hard links per upload."""
_LINK_BYTES: Final = 512
"""Counted for each name in a grant's directory of links."""
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)

_stored_digest: Final = cached_by_file(digest_and_size)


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
    """One owner's upload store, with per-file and total size limits.

    The directory is created on first use. Get a grant's store with `of_grant`.
    """

    def __init__(
        self,
        directory: Path,
        clock: Clock = SYSTEM_CLOCK,
        *,
        file_bytes_max: int = FILE_BYTES_MAX,
        bytes_max: int = BYTES_MAX,
        grant_id: str = "",
    ) -> None:
        self._grant_id = grant_id
        self.directory: Final = directory
        self.clock: Final = clock
        self._pins = directory.with_name(f"{directory.name}.pins")
        self._swept = directory.with_name(f"{directory.name}.swept")
        """The engine's sweeps rewrite this file, which tells the API process to `_scan` again."""
        self._grants = directory.with_name(f"{directory.name}.grants")
        self._grant_stores: dict[str, UploadStore] = {}
        self._grant_stores_max = 0
        """How many of them there may be before those of ended grants are dropped."""
        self._file_bytes_max = file_bytes_max
        self._bytes_max = bytes_max
        self._quota_lock = threading.RLock()
        self._sizes: dict[str, int] = {}
        """The size of each stored file. Only the engine's deletions make it out of date."""
        self._stored_bytes = 0
        self._scanned: bytes | None = None
        """The content of `_swept` at the last scan."""
        self._writers: dict[UploadWriter, int] = {}
        """The declared size of each upload in progress."""

    def of_grant(self, grant_id: str) -> UploadStore:
        """Returns the store of a root grant, or this one if the ID is empty."""
        if not grant_id:
            return self
        assert grant_id.isalnum(), "BUG: not a grant's ID"
        if (store := self._grant_stores.get(grant_id)) is None:
            if len(self._grant_stores) > self._grant_stores_max:
                self._forget_removed_grants()
            store = self._grant_stores.setdefault(grant_id, self._open_grant(grant_id))
        return store

    def _open_grant(self, grant_id: str) -> UploadStore:
        directory = self._grants / grant_id / UPLOADS_DIR
        return UploadStore(directory, self.clock, bytes_max=GRANT_BYTES_MAX, grant_id=grant_id)

    def _stored_grants(self) -> list[UploadStore]:
        return [self._open_grant(path.name) for path in self._grants.glob("*")]

    def remove_grants(self, grant_ids: Iterable[str]) -> None:
        """Deletes the stores of grants that no process needs."""
        for grant_id in grant_ids:
            assert grant_id, "BUG: an empty ID would select all grants"
            with _locked(self._grants / grant_id / UPLOADS_DIR):
                remove_tree(self._grants / grant_id)

    def _forget_removed_grants(self) -> None:
        for grant_id, store in list(self._grant_stores.items()):
            if not store.directory.exists():
                self._grant_stores.pop(grant_id, None)
        self._grant_stores_max = 2 * len(self._grant_stores)

    def find(self, digest: str) -> int | None:
        """Returns an upload's size and resets its expiry, or returns None if it is missing."""
        if DIGEST.fullmatch(digest) is None:
            return None
        with _locked(self.directory):
            try:
                os.utime(self.directory / digest)
                return (self.directory / digest / _DATA).stat().st_size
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
                f"upload not found: {name[:80]!r}, SHA-256 {digest[:64]!r}",
                hint="upload the file first with PUT /v1/uploads/SHA256",
            )
        data = self.directory / digest / _DATA
        if name in ("", ".", "..") or data.stat().st_nlink > NAMES_MAX:
            return data
        try:
            os.link(data, data.with_name(name))
        except FileExistsError:
            pass  # All files in this directory have the same content.
        except OSError, ValueError:
            return data  # The file system rejects this name.
        return data.with_name(name)

    def link_directory(self, files: Mapping[str, str]) -> Path:
        """Returns a directory of hard links to uploads. `files` maps names to digests.

        Raises:
            UploadError: MX2022 if an upload is missing or a name is invalid.
        """
        listed = "\0".join(f"{name}/{files[name]}" for name in sorted(files))
        entry_dir = self.directory / hashlib.sha256(listed.encode(errors="replace")).hexdigest()
        data = {name: self.link_as(digest, "") for name, digest in files.items()}
        if self._grant_id:
            with self._quota_lock:
                if not entry_dir.exists():
                    self.check_room(len(files) * _LINK_BYTES)
                    self._count(entry_dir.name, len(files) * _LINK_BYTES)
        try:
            with _locked(self.directory):
                (entry_dir / _LINKS_DIR).mkdir(mode=0o700, parents=True, exist_ok=True)
                os.utime(entry_dir)
            for name, content in data.items():
                with suppress(FileExistsError):
                    os.link(content, entry_dir / _LINKS_DIR / name)
                if not (entry_dir / _LINKS_DIR / name).is_file():
                    raise ValueError
        except (OSError, ValueError) as error:
            raise UploadError(
                f"invalid guest paths for input files: {', '.join(files)[:80]!r}",
                hint="use absolute paths that end in a file name, such as /data/x.txt",
            ) from error
        return entry_dir / _LINKS_DIR

    def receive(self, digest: str, size: int) -> UploadWriter:
        """Starts an upload; raises `UploadError` (MX2022) if the file cannot be stored."""
        with self._quota_lock:
            self.check(digest, size)
            try:
                writer = UploadWriter(
                    self.directory, digest, size, self._on_closed, is_tenant=bool(self._grant_id)
                )
            except OSError as error:
                raise _storage_error(self.directory, error) from error
            self._writers[writer] = size
        return writer

    def _on_closed(self, writer: UploadWriter, stored_digest: str) -> None:
        with self._quota_lock:
            size = self._writers.pop(writer, 0)
            if stored_digest:
                self._count(stored_digest, size)

    def _count(self, digest: str, size: int) -> None:
        if digest not in self._sizes:
            self._sizes[digest] = size
            self._stored_bytes += size

    def check(self, digest: str, size: int) -> None:
        """Raises `UploadError` (MX2022) if the digest is malformed or the file would not fit."""
        if DIGEST.fullmatch(digest) is None:
            raise UploadError(
                f"invalid SHA-256 digest {digest[:80]!r}", hint="use 64 hexadecimal digits"
            )
        if not 0 <= size <= self._file_bytes_max:
            raise TooLarge(
                f"file is too large to upload: {size:,} bytes (maximum "
                f"{size_text(self._file_bytes_max)})",
                hint="copy the file to the node's machine and use its path there",
            )
        self.check_room(size)

    def check_room(self, size: int) -> None:
        """Raises `InsufficientStorage` (MX2022) unless one more file of this size would fit."""
        try:
            with self._quota_lock:
                self._create()
                if self._scanned is None or not self._fits(size):
                    self._refresh()
                used, limit, fits = self._usage(), self._limit(), self._fits(size)
            disk = os.statvfs(self.directory)
        except OSError as error:
            raise _storage_error(self.directory, error) from error
        if not self._grant_id and size > disk.f_bavail * disk.f_frsize:
            raise _storage_error(self.directory, OSError(errno.ENOSPC, ""))
        if not fits:
            owner = f"grant {self._grant_id}" if self._grant_id else "the node"
            raise InsufficientStorage(
                f"upload quota exceeded: {owner} stores "
                f"{quota_text(used, limit, Usage(FILES_MAX, self._bytes_max))}",
                hint="wait an hour for unused uploads to expire; run `maxwell ps` to see which "
                "processes still need theirs",
            )

    def _create(self) -> None:
        if self.directory.is_dir():
            return
        parents = (self.directory.parents[1], self.directory.parent) if self._grant_id else ()
        for directory in (*parents, self.directory):
            directory.mkdir(mode=0o700, exist_ok=True)
            sync_path(directory.parent)
        self._scanned = None

    def _usage(self) -> Usage:
        pending_bytes = sum(self._writers.values())
        return Usage(len(self._sizes) + len(self._writers), self._stored_bytes + pending_bytes)

    def _limit(self) -> Usage:
        quota = Usage(FILES_MAX, self._bytes_max)
        if not self._grant_id:
            return quota
        return tenant_limit(self.directory, Usage(len(self._sizes), self._stored_bytes), quota)

    def _fits(self, size: int) -> bool:
        used, limit = self._usage(), self._limit()
        return used.files < limit.files and used.size_bytes + size <= limit.size_bytes

    def _refresh(self) -> None:
        """Reads the store, unless no sweep has deleted anything since the last time."""
        version = b""
        with _locked(self.directory), suppress(FileNotFoundError):
            version = self._swept.read_bytes() or secrets.token_bytes()  # Empty on a full disk.
        if version != self._scanned:
            self._sizes, self._scanned = self._scan(), version
            self._stored_bytes = sum(self._sizes.values())

    def add_pinned(self, path: Path) -> str:
        """Stores and pins a copy of a local file, and returns its SHA-256.

        Raises:
            ConfigError: MX1101 if it is unreadable, MX2022 if it cannot be stored.
        """
        digest, size = digest_and_size(path)
        self.discard_if_corrupt(digest)
        if self.find(digest) is None:
            self._add(digest, UploadFile(path, size))
        self.pin([digest])
        return digest

    def copy_from(self, source: UploadStore, digests: Iterable[str]) -> None:
        """Copies the missing files that `source` has; raises `UploadError` (MX2022) if full."""
        for digest in digests:
            if self.find(digest) is None and (size := source.find(digest)) is not None:
                self._add(digest, UploadFile(source.link_as(digest, ""), size))

    def _add(self, digest: str, file: UploadFile) -> None:
        with self.receive(digest, file.size) as writer:
            for block in file.blocks():
                writer.write(block)
            writer.finish()

    def discard_if_corrupt(self, digest: str) -> None:
        """Deletes a stored file whose content no longer matches its SHA-256."""
        if (
            self.find(digest) is not None
            and _stored_digest(self.directory / digest / _DATA)[0] != digest
        ):
            self.delete(digest)

    def delete(self, digest: str) -> None:
        """Deletes a stored file and its pin."""
        assert DIGEST.fullmatch(digest), "BUG: not a digest"
        with _locked(self.directory):
            shutil.rmtree(self.directory / digest, ignore_errors=True)
            (self._pins / digest).unlink(missing_ok=True)
        with self._quota_lock:
            self._stored_bytes -= self._sizes.pop(digest, 0)

    def pin(self, digests: Iterable[str]) -> None:
        """Protects stored files from expiry, across restarts.

        Raises:
            UploadError: MX2022 if the disk is full.
        """
        try:
            with _locked(self.directory):
                self._pins.mkdir(mode=0o700, exist_ok=True)
                stored = [
                    d for d in digests if DIGEST.fullmatch(d) and (self.directory / d).exists()
                ]
                new = [self._pins / d for d in stored if not (self._pins / d).exists()]
                for marker in new:
                    marker.touch(0o600)
            if new:
                sync_path(self._pins)
        except OSError as error:
            raise _storage_error(self.directory, error) from error

    def migrate_pins(self) -> None:
        """Protects all uploads from expiry if the state directory predates the pins directory."""
        if not self._pins.exists():
            self.pin(directory.name for directory in self._directories())

    def unpin_except(self, needed: Collection[str]) -> None:
        """Removes expiry protection from files whose digests are not in `needed`.

        Recently used files stay protected, because this node may not have seen their job yet.
        """
        with _locked(self.directory):
            age_s = read_clock(self.directory.parent, self.clock).age_s
            uploads = self._directories()
            recent = {one.name for one in uploads if age_s(one.stat().st_mtime) <= RETENTION_S}
            for marker in self._pins.glob("*"):
                if marker.name not in needed and marker.name not in recent:
                    marker.unlink(missing_ok=True)

    def sweep(self, digests: Collection[str]) -> None:
        """Deletes files that are not needed, not pinned, and have been unused for an hour.

        Args:
            digests: the files that local processes need; see `digests_of`.
        """
        if not (self.directory.exists() or self._grants.exists()):
            return
        age_s = read_clock(self.directory.parent, self.clock).age_s
        self._sweep(digests, age_s)
        for store in self._stored_grants():
            with suppress(FileNotFoundError):  # Its grant has just ended.
                store._sweep(digests, age_s)

    def _sweep(self, needed: Collection[str], age_s: Callable[[float], float]) -> None:
        prefix = self._grant_id and f"{self._grant_id}/{UPLOADS_DIR}/"
        with _locked(self.directory):
            unused = [
                entry
                for entry in self._directories()
                if prefix + entry.name not in needed
                and not (self._pins / entry.name).exists()
                and age_s(entry.stat().st_mtime) > RETENTION_S
            ]
            for entry in unused:
                shutil.rmtree(entry.path, ignore_errors=True)
            if unused:
                with suppress(OSError):
                    self._swept.write_text(secrets.token_hex())

    def remove_partial(self) -> None:
        """Deletes partial uploads left by a crashed API process."""
        for store in (self, *self._stored_grants()):
            for part in store.directory.glob(f"*{_PART}"):
                part.unlink(missing_ok=True)

    def digests_of(self, processes: Iterable[ProcessConfig]) -> set[str]:
        """Returns the uploads that the processes use as modules or inputs.

        The operator's are named by their digest, and a grant's by `ID/uploads/DIGEST`.
        """
        files = {
            os.fspath(file)
            for process in processes
            for file in (process.module, process.stdin, *(entry.host for entry in process.dirs))
            if file
        }
        return {
            "/".join(file.removeprefix(start).split("/")[:parts])
            for start, parts in ((f"{self.directory}/", 1), (f"{self._grants}/", 3))
            for file in files
            if file.startswith(start)
        }

    def strip_store_paths(self, text: str) -> str:
        """Replaces upload store paths in a message with the client's file names."""
        return re.sub(rf"{re.escape(str(self.directory))}/{DIGEST.pattern}/", "", text)

    def _directories(self) -> Generator[os.DirEntry[str]]:
        with suppress(FileNotFoundError), os.scandir(self.directory) as entries:
            yield from (entry for entry in entries if DIGEST.fullmatch(entry.name))

    def _scan(self) -> dict[str, int]:
        """Returns the size of every stored file, by its digest or else its path."""
        found: dict[int, tuple[str, int]] = {}  # By inode, so that hard links count once.
        linked: dict[str, int] = {}
        with _locked(self.directory):
            for directory in self._directories():
                try:
                    status = os.stat(f"{directory.path}/{_DATA}")
                    found[status.st_ino] = (directory.name, status.st_size)
                except FileNotFoundError:
                    # Hard links created by `link_directory` can outlive the original uploads.
                    links = list(Path(directory.path).glob(f"{_LINKS_DIR}/*"))
                    if self._grant_id:
                        linked[directory.name] = len(links) * _LINK_BYTES
                    for link in links:
                        status = link.stat()
                        found.setdefault(status.st_ino, (str(link), status.st_size))
        return dict(found.values()) | linked


class UploadWriter:
    """An upload in progress, with an expected digest and size. Discarded unless finished.

    `on_closed` receives the writer, and the digest if the file was stored. If `is_tenant`, it fails
    once other writers have left only the operator's reserve.

    Raises:
        OSError: the temporary file cannot be created.
    """

    def __init__(
        self,
        directory: Path,
        digest: str,
        size: int,
        on_closed: Callable[[UploadWriter, str], None],
        *,
        is_tenant: bool,
    ) -> None:
        self._is_tenant = is_tenant
        self._on_closed = on_closed
        self._directory = directory
        self._digest = digest
        self._size = size
        self._length = 0
        self._hash = hashlib.sha256()
        fd, name = tempfile.mkstemp(_PART, dir=directory)
        self._file = os.fdopen(fd, "wb", buffering=0)
        self._path = Path(name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._on_closed(self, "")
        self._file.close()
        self._path.unlink(missing_ok=True)

    def write(self, data: bytes) -> None:
        """Appends data; raises `UploadError` (MX2022) if the disk is full."""
        self._hash.update(data)
        self._length += len(data)
        if self._length > self._size:
            return  # `finish` reports the size mismatch.
        try:
            if self._is_tenant and tenant_space(self._directory).size_bytes < len(data):
                raise OSError(errno.ENOSPC, "")
            left = memoryview(data)
            while left:
                left = left[self._file.write(left) :]
        except OSError as error:
            raise _storage_error(self._directory, error) from error

    def finish(self, *, is_keyed: bool = False) -> None:
        """Verifies the upload's size and digest and stores it durably.

        Args:
            is_keyed: the digest is that of a key that the client chose, and not of the content.

        Raises:
            UploadError: MX2022 on a mismatch, or if the disk is full.
        """
        actual_digest = self._hash.hexdigest()
        if self._length != self._size or not (is_keyed or actual_digest == self._digest):
            raise UploadError(
                f"upload does not match its declared size or digest: received {self._length:,} "
                f"bytes with SHA-256 {actual_digest}",
                hint="upload the file again; it may have changed during the transfer",
            )
        entry_dir = self._directory / self._digest
        try:
            os.fsync(self._file.fileno())
            with _locked(self._directory):
                entry_dir.mkdir(mode=0o700, exist_ok=True)
                if not (entry_dir / _DATA).exists():
                    self._path.rename(entry_dir / _DATA)
                os.utime(entry_dir)
            self._on_closed(self, self._digest)
            for directory in (entry_dir, self._directory):
                sync_path(directory)
        except OSError as error:
            raise _storage_error(self._directory, error) from error


def quota_text(used: Usage, limit: Usage, quota: Usage) -> str:
    """Describes an owner's usage and its limit, which is below `quota` on a nearly full disk."""
    why = "" if limit == quota else ", because the node's disk is nearly full"
    return (
        f"{used.files:,} files totalling {used.size_bytes:,} bytes (maximum {limit.files:,} files "
        f"and {size_text(limit.size_bytes)}{why})"
    )


@contextmanager
def _locked(directory: Path) -> Generator[None]:
    """Holds an exclusive inter-process lock on the directory, if it exists."""
    try:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield
        return
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _storage_error(directory: Path, error: OSError) -> InsufficientStorage:
    what = "the disk is full" if error.errno in _FULL else error.strerror or str(error)
    return InsufficientStorage(
        f"failed to store uploads in {directory}: {what}",
        hint="free some disk space, or start the node with --state on a larger disk",
    )
