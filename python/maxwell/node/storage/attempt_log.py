"""Limits the log of a job whose standard output is its *answer*, as for a judged job or a task.

The answer, stderr and the judge's output each have their own limit, so none displaces another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.records.exit_status import ExitStatus

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry

ANSWER_BYTES_MAX: Final = 64 << 20
"""With a frame for each byte, the log is still smaller than a segment of `ATTACHED_BYTES_MAX`."""
FIRST_BYTES_MAX: Final = 4 << 20
LAST_BYTES_MAX: Final = 256 << 10
ANSWER_TOO_LONG: Final = ExitStatus(
    "killed",
    "output_max",
    f"its standard output exceeded the limit of {ANSWER_BYTES_MAX >> 20} MiB",
)


def has_answer(entry: ProcessEntry) -> bool:
    """Returns whether a job's standard output is its result, and not only a log."""
    config = entry.config
    if config.judge or not entry.is_batch_job:
        return bool(config.judge)
    names = (name for name, _ in reversed(config.env))  # A task's variables come last.
    return bool(config.escalate) or any(name.startswith(VARIABLE_PREFIX) for name in names)


def answer_lost(why: str) -> ExitStatus:
    """Returns the status of a command whose answer is not all in its log."""
    return ExitStatus("trapped", "output_lost", f"its answer is incomplete: {why}")


class OutputEnds:
    """Selects the beginning and the end of a command's standard error, or of a judge's output."""

    def __init__(self) -> None:
        self._room_bytes = FIRST_BYTES_MAX
        self._held_bytes = 0  # All output after the beginning. `_end` keeps only the last of it.
        self._end = bytearray()

    def add(self, data: bytes) -> bytes:
        """Takes in some output, and returns the part to log at once."""
        first, rest = data[: self._room_bytes], data[self._room_bytes :]
        self._room_bytes -= len(first)
        self._held_bytes += len(rest)
        self._end += rest
        del self._end[:-LAST_BYTES_MAX]
        return first

    def take_back(self, first: bytes) -> None:
        """Holds back the part that `add` has just returned, and all that follows."""
        self._room_bytes = 0
        self._held_bytes += len(first)
        self._end[:0] = first
        del self._end[:-LAST_BYTES_MAX]

    def end(self) -> bytes:
        """Returns the end of what has been held back, after a note on any that is left out."""
        if omitted_bytes := self._held_bytes - len(self._end):
            return f"\n[maxwell: {omitted_bytes:,} bytes omitted]\n".encode() + self._end
        return bytes(self._end)
