"""`journal.jsonl`: an append-only log of a race's attempts and values, which survives a crash."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.race.program import Code
from maxwell.race.result import TrialResult
from maxwell.records.run_directory import JOURNAL_HEADER

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class Started(msgspec.Struct, tag="started"):
    """Precedes the submission of a trial's job. `trial` has the totals of earlier attempts."""

    trial: TrialResult
    output_bytes: tuple[int, int] = (0, 0)
    """The sizes of the trial's stdout and stderr files."""
    variables: dict[str, str] | None = None
    """The digests of its variables; None if they were not recorded."""
    shared_code: Code | None = None
    """None if it is the same as in the previous such entry."""


class Reported(msgspec.Struct, tag="reported"):
    """Values as a trial printed them, with its totals when they were read."""

    name: str
    energy_uj: int
    effort_uj: int
    values: list[float | None]
    """JSON stores NaN and infinity as null."""

    def signed(self, sign: int) -> list[float]:
        return [math.nan if value is None else sign * value for value in self.values]


class Ended(msgspec.Struct, tag="ended"):
    """The result of an attempt, after all its values."""

    trial: TrialResult
    needs_score: bool = False
    """Whether the trial ran after its judge last did."""
    own_code: Code = msgspec.field(default_factory=Code)


type Entry = Started | Reported | Ended
_DECODER: Final = msgspec.json.Decoder(Entry)


class Journal:
    """Reads and appends entries. After a failed write, the next write includes what is missing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._size = 0  # The length of the complete lines, after which the next write begins.
        self._pending = bytearray()

    def read(self) -> Iterator[Entry]:
        """Yields the complete entries. Later writes replace a line that a crash cut short.

        Raises:
            ConfigError: MX1002 if an entry is damaged.
        """
        if not self._path.exists():
            return
        size = 0
        with self._path.open("rb") as file:
            for number, line in enumerate(file, 1):
                if not line.endswith(b"\n"):
                    break
                size += len(line)
                try:
                    if number > 1:  # The first line is the header.
                        yield _DECODER.decode(line)
                except (msgspec.DecodeError, UnicodeError) as error:
                    raise ConfigError(
                        f"{self._path}: line {number} is damaged: {error}",
                        code="MX1002",
                        hint="delete the file to rebuild it from race.json and the trials' output",
                    ) from error
        self._size = size

    def add(self, entry: Entry) -> None:
        self._pending += msgspec.json.encode(entry) + b"\n"

    def flush(self) -> None:
        """Writes the added entries, or raises `OSError`."""
        if not self._pending:
            return
        with self._path.open("ab") as file:
            file.truncate(self._size)
            written = file.write((b"" if self._size else JOURNAL_HEADER + b"\n") + self._pending)
        self._size += written
        self._pending.clear()

    def sync(self) -> None:
        """Makes the entries survive a power failure, or raises `OSError`."""
        self.flush()
        if self._size:
            with self._path.open("ab") as file:
                os.fdatasync(file)
