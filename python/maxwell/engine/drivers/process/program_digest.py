"""Identifies a command's executable for its receipts."""

from __future__ import annotations

import os
import shutil
from hashlib import file_digest
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from maxwell.engine.core.prepared_workload import NO_MODULE, PreparedWorkload
from maxwell.util.measurement_cache import load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Mapping


class _Digest(msgspec.Struct, frozen=True):
    digest: str


def admitted_program(name: str, environ: Mapping[str, str]) -> PreparedWorkload:
    """Returns workload metadata that identifies an executable by its SHA-256.

    The module size is 0, so no compilation fee is charged.
    """
    path = Path(shutil.which(name, path=environ.get("PATH", os.defpath)) or name)
    try:
        status = path.stat()
        key = f"{path.resolve()} {status.st_size} {status.st_mtime_ns} {status.st_ino}"
        known = load_measurement("program", key, _Digest)
        if known is None:
            with path.open("rb") as file:
                known = _Digest(f"sha256:{file_digest(file, 'sha256').hexdigest()}")
            store_measurement("program", key, known)
        digest = known.digest
    except OSError:
        digest = f"sha256:{'0' * 64}"  # The file may be executable but not readable.
    return PreparedWorkload(path=path, digest=digest, artifact=path, info=NO_MODULE)
