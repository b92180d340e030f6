"""Remembers where a batch's uploads came from, so that a retry can upload them again.

The node keeps the local paths, but a dishonest one could name any file. So the client records them.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.util.cache_dir import cache_dir

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


def record_uploads(digests: Mapping[str, str]) -> None:
    """Records the digest with which each path is uploaded."""
    with suppress(OSError):  # A retry then needs unchanged files, or their directory as its own.
        cache_dir(os.environ).mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, digest in digests.items():
            _marker(path, digest).parent.mkdir(mode=0o700, exist_ok=True)
            _marker(path, digest).touch()


def was_uploaded(path: str, digest: str) -> bool:
    return os.path.exists(_marker(path, digest))


def _marker(path: str, digest: str) -> Path:
    name = hashlib.sha256(os.fsencode(f"{digest}\0{path}")).hexdigest()
    return cache_dir(os.environ) / "batch-uploads" / name
