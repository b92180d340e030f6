"""Records the jobs running on this node, so that a restarted API process can monitor them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from io import FileIO
    from pathlib import Path

COMPACT_AFTER_LINES: Final = 10_000
"""The journal is compacted after this many appends."""
STARTS_MAX: Final = 2_000
"""The number of starts to remember beyond the active ones: twice the attempts of a full node."""


class _JournalRecord(msgspec.Struct, frozen=True, array_like=True):
    name: str
    job: str = ""
    """The job ID, or empty if the attempt has ended."""
    fence: int = 0
    earlier_pid: int = 0
    """The process that had the name before, whose exit is not this attempt's."""


_decode: Final = msgspec.json.Decoder(_JournalRecord).decode
_encode: Final = msgspec.json.Encoder().encode


class AttemptJournal:
    """An append-only journal of attempt starts and exits.

    Starts are remembered after the exit, which may take long to reach the cluster store. The file
    is not synced: after a power failure, the engine's idempotency keys prevent a second start.

    Attributes:
        active: the job ID and fencing token of each active attempt, by job name.
    """

    def __init__(self, path: Path) -> None:
        self.active: dict[str, tuple[str, int]] = {}
        self._starts: dict[tuple[str, int], _JournalRecord] = {}
        with suppress(OSError, msgspec.DecodeError):  # the last line may be torn
            for line in path.read_bytes().splitlines():
                self._apply(_decode(line))
        self._path = path
        self._file: FileIO | None = None
        """None while the file must be rewritten before the next append."""
        self._lines = 0
        self._is_closed = False
        with suppress(OSError):  # A node with a full disk must still serve its API.
            self._compact()

    def record_start(self, name: str, job: str, fence: int, earlier_pid: int = 0) -> None:
        """Records a run of a job, or raises `OSError`. Call before starting its process."""
        self._append(_JournalRecord(name, job, fence, earlier_pid))

    def earlier_pid(self, job: str, fence: int) -> int | None:
        """Returns what `record_start` stored for an attempt, or None if it never started."""
        start = self._starts.get((job, fence))
        return None if start is None else start.earlier_pid

    def record_exit(self, name: str) -> None:
        """Records that a job's local process has exited. The next write repairs a failed one."""
        if name in self.active and not self._is_closed:
            with suppress(OSError):
                self._append(_JournalRecord(name))

    def close(self) -> None:
        self._is_closed = True
        self._close_file()

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _apply(self, line: _JournalRecord) -> None:
        if line.job:
            self.active[line.name] = (line.job, line.fence)
            self._starts[line.job, line.fence] = line
        else:
            self.active.pop(line.name, None)

    def _compact(self) -> None:
        active = [self._starts[attempt] for attempt in self.active.values()]
        ended = [start for key, start in self._starts.items() if self.active.get(start.name) != key]
        del ended[:-STARTS_MAX]
        self._starts = {(start.job, start.fence): start for start in (*ended, *active)}
        records = [*ended, *map(_JournalRecord, {start.name for start in ended}), *active]
        put_file(self._path, b"".join(_encode(record) + b"\n" for record in records))
        self._file = self._path.open("ab", buffering=0)
        self._lines = 0

    def _append(self, line: _JournalRecord) -> None:
        self._apply(line)
        if self._file is not None and self._lines + 1 < COMPACT_AFTER_LINES:
            data = _encode(line) + b"\n"
            with suppress(OSError):
                if self._file.write(data) == len(data):
                    self._lines += 1
                    return
        self._close_file()
        self._compact()
