"""Locates the VM data directory and verifies the files in it."""

from __future__ import annotations

import hashlib
import os
import time
from pathlib import Path
from typing import Final

from maxwell.util.measurement_cache import load_measurement, store_measurement

DIRECTORY_VARIABLE: Final = "MAXWELL_VM_DIR"
_SETTLED_NS: Final = 50_000_000
"""File times advance with the timer tick, so a younger file could change unnoticed."""
_COARSE_SETTLED_NS: Final = 2_000_000_000
"""The same for file systems that store whole seconds."""


def vm_directory() -> Path:
    """Returns the directory of images, boot files and templates. It may not exist yet."""
    if configured := os.environ.get(DIRECTORY_VARIABLE):
        return Path(configured).absolute()
    import platformdirs

    return Path(platformdirs.user_data_dir("maxwell"), "vm")


def is_settled(ctime_ns: int, now_ns: int) -> bool:
    """Returns whether any change to a file after `now_ns` must give it another change time."""
    return now_ns - ctime_ns >= (_SETTLED_NS if ctime_ns % 10**9 else _COARSE_SETTLED_NS)


def file_digest(path: Path) -> str:
    """Returns `sha256:` and the digest of a file's content."""
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"


def cached_digest(path: Path) -> str:
    """Returns `file_digest`, reading the file only if it has changed since the last call."""
    status = path.stat()
    key = f"{status.st_dev} {status.st_ino} {status.st_size} {status.st_ctime_ns}"
    digest = load_measurement("digest", key, str)
    if digest is None:
        now_ns = time.time_ns()
        digest = file_digest(path)
        if is_settled(status.st_ctime_ns, now_ns):
            store_measurement("digest", key, digest)
    return digest
