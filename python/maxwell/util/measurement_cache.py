"""On-disk cache of per-machine measurements, such as calibration results.

Records are keyed by processor model, CPU count and Maxwell version, so a shared cache directory or
an upgrade never returns a foreign measurement. A missing, corrupt or unwritable record only causes
the measurement to be repeated.
"""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from maxwell.errors import MaxwellError
from maxwell.util.cache_dir import cache_dir
from maxwell.version import __version__

CACHE_SUBDIR: Final = "measured"
RECORD_BYTES_MAX: Final = 64 << 10
_CPUINFO: Final = Path("/proc/cpuinfo")
_IDENTITY: Final = frozenset(
    {"vendor_id", "cpu family", "model", "model name", "stepping", "flags"}
    | {"CPU implementer", "CPU part", "CPU variant", "Features"}
)
"""The fields that identify an x86-64 processor, and an Arm64 one."""


@cache
def machine_id() -> str:
    """Returns a 16-digit hex fingerprint of the machine type and the Maxwell version."""
    lines: list[str] = []
    with suppress(OSError):
        first, _, _ = _CPUINFO.read_text(encoding="utf-8", errors="replace").partition("\n\n")
        lines = [x for x in first.splitlines() if x.partition(":")[0].strip() in _IDENTITY]
    lines += [str(os.cpu_count()), __version__]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]


def load_measurement[Record](
    kind: str, key: str, type_: type[Record], *, age_s_max: float | None = None
) -> Record | None:
    """Loads a cached record; returns None if it is missing, invalid or expired.

    Args:
        kind: the measurement type, a single word such as `calibration`.
        key: all inputs that the measurement depends on.
        type_: the msgspec struct to decode.
        age_s_max: the maximum age of the record.
    """
    path = _path(kind, key)
    # Records validate their own ranges and raise MaxwellError.
    with suppress(OSError, msgspec.MsgspecError, ValueError, MaxwellError):
        age_s = time.time() - path.stat().st_mtime
        if age_s_max is not None and not -60 <= age_s <= age_s_max:
            return None
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(RECORD_BYTES_MAX), type=type_)
    return None


def store_measurement(kind: str, key: str, record: object) -> None:
    """Caches a record for later runs. Write errors are ignored."""
    data = msgspec.json.encode(record)
    assert len(data) <= RECORD_BYTES_MAX, (
        f"BUG: cache record too large ({len(data)} bytes); please report"
    )
    with suppress(OSError):
        write_atomic(_path(kind, key), data)


def write_atomic(path: Path, data: bytes) -> None:
    """Atomically writes an owner-only cache file, creating its directory if needed.

    With concurrent writers, the last one wins.

    Raises:
        OSError: the write failed.
    """
    from maxwell.util.user_file_io import put_file

    path.parent.mkdir(parents=True, exist_ok=True)
    put_file(path, data, mode=0o600)


def clear_measurements(kind: str) -> None:
    """Deletes this machine's cached measurements of the given kind."""
    for path in _directory(kind).glob("*.json"):
        with suppress(OSError):
            path.unlink()


def _directory(kind: str) -> Path:
    return cache_dir(os.environ) / CACHE_SUBDIR / machine_id() / kind


def _path(kind: str, key: str) -> Path:
    return _directory(kind) / f"{hashlib.sha256(key.encode()).hexdigest()[:32]}.json"
