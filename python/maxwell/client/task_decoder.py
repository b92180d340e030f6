"""Decodes the stream of a batch's tasks."""

from __future__ import annotations

from maxwell.client.requests import decoder_of
from maxwell.records.task_results import Task


class TaskDecoder:
    """Turns chunks of JSON Lines into tasks."""

    def __init__(self) -> None:
        self._partial = bytearray()

    def feed(self, data: bytes) -> list[Task]:
        """Returns the tasks whose lines `data` completes."""
        whole, newline, rest = data.rpartition(b"\n")
        if not newline:
            self._partial += data
            return []
        lines, self._partial = self._partial + whole, bytearray(rest)
        return decoder_of(Task).decode_lines(lines)
