"""Appends the records of gateway workers to the processes' transcripts, up to a limit."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.log_files import NOTE, STDOUT, LogWriter
from maxwell.records.run_marks import hide_from_git
from maxwell.records.transcript import INCOMPLETE
from maxwell.records.transcript_format import TRANSCRIPT_BYTES_MAX
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.transcript_format import Entry

type Outcome = Literal["written", "failed", "full"]
"""After a record has `failed`, later ones must not refer to it. None follows once it is `full`."""
_NOTES_BYTES: Final = 4_096
"""Room that the records leave for the last notes."""


def open_directory(run_directory: Path | None) -> int:
    """Creates the directory for a standalone run's transcripts, and returns its descriptor.

    Raises:
        ConfigError: the run is not saved, or the directory cannot be created (MX1020).
    """
    if run_directory is None:
        raise ConfigError(
            "transcripts: the run has no directory to keep them in", hint="choose one with `out`"
        )
    path = run_directory / TRANSCRIPTS_STREAM
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        hide_from_git(path)
        return descriptor
    except OSError as error:
        raise ConfigError(f"cannot create {path}: {error.strerror}", code="MX1020") from error


class TranscriptWriter:
    """Writes transcripts, and marks each loss in the file and in the process's warnings.

    Attributes:
        logs: the files, which are never large enough to be rotated.
    """

    def __init__(self, directory: Path, *, bytes_max: int = TRANSCRIPT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.logs: Final = LogWriter(directory, bytes_max=4 * bytes_max)

    def write(self, process: ProcessEntry, entry: Entry) -> Outcome:
        """Appends a record to a process's transcript."""
        content, number = msgspec.msgpack.encode(entry), process.number
        if self.logs.size(number) + len(content) + _NOTES_BYTES > self._bytes_max:
            self.mark_gap(process, f"it has reached its limit of {self._bytes_max >> 20} MiB")
            return "full"
        if self.logs.write(number, STDOUT, content) is None:
            cause = self.logs.write_errors.pop(number).rpartition(": ")[2]
            self.mark_gap(process, f"a call could not be written: {cause}")
            return "failed"
        return "written"

    def mark_gap(self, process: ProcessEntry, why: str) -> None:
        """Notes that calls are missing: at once the first time, and else before the next record."""
        note = f"{INCOMPLETE}: {why}"
        if note not in process.warnings:
            process.warnings.append(note)
            if self.logs.write(process.number, NOTE, note.encode()) is not None:
                return
        self.logs.write_errors[process.number] = note
