"""Keeps a judge from importing the bytecode of an earlier attempt's module.

Python takes a source file for unchanged if it has the same size and the same second of its last
change. Quick attempts in one directory, such as replayed ones, often write such a `solution.py`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def remove_stale_bytecode(folder: Path) -> None:
    """Deletes the bytecode that is older than its module, without following a job's links."""
    try:
        cache = os.open(folder / "__pycache__", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        return
    try:
        for name in (one for one in os.listdir(cache) if one.endswith(".pyc")):
            with suppress(OSError):
                source = os.stat(folder / f"{name.partition('.')[0]}.py")
                if source.st_ctime_ns >= os.lstat(name, dir_fd=cache).st_mtime_ns:
                    os.unlink(name, dir_fd=cache)
    finally:
        os.close(cache)
