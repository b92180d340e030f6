"""Reads a process's transcript from the directory of a standalone run."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError, choices_hint
from maxwell.records.events import read_events
from maxwell.records.run_files import RunFiles
from maxwell.records.transcript_format import TRANSCRIPT_BYTES_MAX
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.records.call_list import CallGap
    from maxwell.records.run_directory import RunDirectory
    from maxwell.records.transcript import Exchange

_READ_BYTES: Final = 1 << 20


def saved_transcript(run: RunDirectory, name: str) -> Iterator[Exchange | CallGap] | None:
    """Returns a process's exchanges, or None if it ran without `transcripts`.

    Raises:
        ConfigError: the event log is invalid, or mentions no such process (MX1001).
    """
    names: set[str] = set()
    for event in read_events(run.events):
        process, pid = event.text("process"), event.fields.get("pid")
        if event.name == "transcript_opened" and process == name and isinstance(pid, int):
            return _exchanges(run.path, pid)
        if event.name == "spawned":
            names.add(process)
    if name in names:
        return None
    raise ConfigError(
        f"no process named {name!r} in the event log",
        code="MX1001",
        hint=choices_hint(name, names) if names else "the log mentions no process",
    )


def _exchanges(directory: Path, pid: int) -> Iterator[Exchange | CallGap]:
    with RunFiles(directory) as files:
        if (file := files.open(f"{TRANSCRIPTS_STREAM}/{pid}.log", TRANSCRIPT_BYTES_MAX)) is None:
            return
        with file:
            yield from read_transcript(iter(partial(file.read, _READ_BYTES), b""))
