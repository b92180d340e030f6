"""Writes the plain files that hold a run's results."""

from __future__ import annotations

import hashlib
import os
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.records.run_directory import (
    HISTORY_FILE,
    JOBS_FILE,
    SAVED_DIR,
    STATUS_FILE,
    TASKS_FILE,
)
from maxwell.records.run_files import RunFiles
from maxwell.runs.command_redaction import CommandRedaction
from maxwell.runs.node_results import NodeResults
from maxwell.runs.results import RECORD_BYTES_MAX
from maxwell.util.durability import sync_path
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_BUFFER_BYTES: Final = 1 << 20


def write_results(state: Path, name: str, directory: Path) -> dict[str, str]:
    """Replaces the results in `directory` with those of a stopped node's batch or job.

    The status comes last, so an interrupted call leaves no results rather than some.

    Returns:
        The SHA-256 of each file in hex, by its path in `directory`.

    Raises:
        ConfigError: MX1002 if the state is damaged.
        OSError: the files cannot be written.
    """
    with RunFiles(state) as files, closing(NodeResults(files, "", name)) as results:
        redaction = CommandRedaction(name, files.read(HISTORY_FILE, RECORD_BYTES_MAX))
        process = redaction.process(results.status.process)
        _remove_results(directory)
        digests = {
            TASKS_FILE: _write_lines(directory / TASKS_FILE, results.tasks()),
            JOBS_FILE: _write_lines(directory / JOBS_FILE, map(redaction.job, results.jobs())),
        }
        status = replace(
            results.status,
            process=process,
            saved_at=datetime.now(UTC).isoformat(timespec="seconds"),
            version=__version__,
            sizes={path: (directory / path).stat().st_size for path in digests},
        )
    digests[STATUS_FILE] = _write_lines(directory / STATUS_FILE, [status])
    sync_path(directory / SAVED_DIR)
    return digests


def _remove_results(directory: Path) -> None:
    """Makes room for the files, without following a link that a job may have left."""
    folder = directory / SAVED_DIR
    if folder.is_symlink() or not folder.is_dir():
        folder.unlink(missing_ok=True)
        folder.mkdir()
    for name in (STATUS_FILE, TASKS_FILE, JOBS_FILE):
        (directory / name).unlink(missing_ok=True)


def _write_lines(path: Path, records: Iterable[object]) -> str:
    digest = hashlib.sha256()
    encode = msgspec.json.Encoder().encode
    with path.open("xb", buffering=_BUFFER_BYTES) as file:
        for record in records:
            line = encode(record) + b"\n"
            digest.update(line)
            file.write(line)
        file.flush()
        os.fsync(file.fileno())
    return digest.hexdigest()
