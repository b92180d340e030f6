"""Refuses a directory that the user has prepared, once another run has changed it.

It has the user's files too, so it cannot be renamed aside as one that Maxwell has created.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.batch.directories.records import RECORDS_DIR, RecordFile
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_ENTRIES_MAX: Final = 20_000
"""About 0.1 s of the engine's time. A larger directory counts as changed."""
_CACHES: Final = frozenset({"__pycache__", ".pytest_cache", RECORDS_DIR})


def check_unchanged(path: Path, run_id: str) -> None:
    """Raises `ConfigError` (MX1015) if a prepared directory may have another run's work."""
    with suppress(OSError), RecordFile(path) as file:
        record = file.current()
        if record is None or record.is_created or record.use.run_id == run_id:
            return
        times = [*islice(_change_times_ns(str(path)), _ENTRIES_MAX + 1)]
        if len(times) > _ENTRIES_MAX or max(times, default=0) >= file.first_use_ns():
            raise ConfigError(
                f"{path} has changed since batch {record.use.run_id.rpartition('-')[0]!r} began "
                "to work in it, so that work would be judged again",
                code="MX1015",
                hint="prepare new directories, or restore these and delete "
                f"{path.parent / RECORDS_DIR}",
            )


def _change_times_ns(root: str) -> Iterator[int]:
    for directory, names, files in os.walk(root):
        names[:] = (name for name in names if name not in _CACHES)
        yield from (os.lstat(f"{directory}/{name}").st_ctime_ns for name in files)
