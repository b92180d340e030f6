"""On-disk cache of compiled Wasm modules, so later runs skip validation and compilation.

Each file holds a module's metadata and compiled code. The cache key covers the module, the
processor and the native extension that compiled it. A checksum turns corrupt code into a cache
miss. As with the compiler's own cache, anyone who can write to the directory can run code as the
user who owns it.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.core.prepared_workload import ModuleInfo
from maxwell.util.measurement_cache import machine_id, write_atomic

if TYPE_CHECKING:
    from pathlib import Path

CACHE_SUBDIR: Final = "ready"
CODE_BYTES_MAX: Final = 64 << 20
"""Maximum size of a cached module. Larger ones use the compiler's cache, about 1 s slower."""
CACHE_BYTES_MAX: Final = 512 << 20
"""Cache size limit. The least recently used files are evicted first."""


class _CacheEntry(msgspec.Struct, frozen=True, array_like=True):
    info: ModuleInfo
    sha256: bytes
    code: bytes


class CodeCache:
    """Reads and writes cached compiled modules.

    Args:
        cache: the root cache directory.
        timed: whether the code is compiled for CPU-time metering.
    """

    def __init__(self, cache: Path, *, timed: bool = False) -> None:
        self._directory = cache / CACHE_SUBDIR
        self._timed = timed

    def load(self, digest: str, artifact: Path) -> ModuleInfo | None:
        """Copies cached code to `artifact` and returns its metadata, or None on a miss."""
        path = self._path(digest)
        with suppress(OSError, msgspec.MsgspecError):
            entry = msgspec.msgpack.decode(path.read_bytes(), type=_CacheEntry)
            if hashlib.sha256(entry.code).digest() != entry.sha256:
                return None
            write_atomic(artifact, entry.code)  # atomic: a cell may be running the old file
            with suppress(OSError):
                os.utime(path)
            return msgspec.structs.replace(entry.info, cached=True)
        return None

    def store(self, digest: str, artifact: Path, info: ModuleInfo) -> None:
        """Caches a compiled module. I/O errors such as a full disk are ignored."""
        if info.artifact_bytes > CODE_BYTES_MAX:
            return
        with suppress(OSError):
            code = artifact.read_bytes()
            data = msgspec.msgpack.encode(_CacheEntry(info, hashlib.sha256(code).digest(), code))
            self._directory.mkdir(parents=True, exist_ok=True)
            self._evict(len(data))
            write_atomic(self._path(digest), data)

    def _evict(self, needed: int) -> None:
        files: list[tuple[os.stat_result, Path]] = []
        for path in self._directory.iterdir():
            with suppress(FileNotFoundError):  # Another process has renamed or evicted it.
                files.append((path.stat(), path))
        files.sort(key=lambda file: file[0].st_mtime_ns)
        used = sum(stat.st_size for stat, _ in files)
        for stat, path in files:
            if used + needed <= CACHE_BYTES_MAX:
                return
            path.unlink(missing_ok=True)
            used -= stat.st_size

    def _path(self, digest: str) -> Path:
        from maxwell import _native

        native = os.stat(_native.__file__)
        key = f"{digest} {machine_id()} {native.st_size} {native.st_mtime_ns}"
        key += " timed" if self._timed else ""
        return self._directory / hashlib.sha256(key.encode()).hexdigest()[:32]
