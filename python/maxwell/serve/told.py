"""The daemon's journal: sends process output to log files and events to the audit log."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from maxwell.node.journal import Journal
from maxwell.serve.logs import STDERR, STDOUT, Logs
from maxwell.serve.verbs import Wrote

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.node.living import Living
    from maxwell.records.segments import Keep
    from maxwell.records.view import NodeView
    from maxwell.serve.link import Link
    from maxwell.serve.recorder import Recorder
    from maxwell.serve.verbs import Question

_LOG: Final = logging.getLogger("maxwell")


class Told(Journal):
    """A journal with bounded memory use, for a long-running daemon.

    Args:
        folder: the log directory.
        link: the channel to the API process.
        on_measure: called if startup has to wait for calibration.
        records: the audit log; None discards events and receipts.
        keep: retention policy for the logs of exited processes.

    Attributes:
        last_view: the node's state at the end of the last epoch.
    """

    def __init__(
        self,
        folder: Path,
        link: Link[Question],
        *,
        on_measure: Callable[[], None] | None = None,
        records: Recorder | None = None,
        keep: Keep | None = None,
    ) -> None:
        super().__init__(None, None, None, on_measure=on_measure)
        self.logs = Logs(folder, keep)
        self.receipts = self._records = records
        self.last_view: NodeView | None = None
        self._link = link
        self._living: Living | None = None
        if records is not None:
            records.listen(lambda text: self.warn(0, text))

    def event(self, name: str, t_ns: int, **fields: object) -> None:
        """Writes an event to the audit log with a wall-clock timestamp."""
        super().event(name, t_ns, **fields)
        if self._records is not None:
            self._records.event(name, fields)

    def listen(self, living: Living) -> None:
        """Sets the process table used to map process names to log files."""
        self._living = living

    def view(self, view: NodeView) -> None:
        """Stores the latest epoch's snapshot."""
        self.last_view = view

    def output(self, t_ns: int, process: str, stream: str, data: bytes) -> None:
        """Appends process output to its log and notifies the API process."""
        entry = None if self._living is None else self._living.by_name.get(process)
        if entry is None:
            return
        length = self.logs.write(entry.number, STDOUT if stream == "stdout" else STDERR, data)
        if length is not None:
            self._link.put(Wrote(entry.number, length))
        elif (why := self.logs.lost.get(entry.number)) is not None:
            self.warn(t_ns, f"{process}: {why}")

    def end_output(self, t_ns: int, process: str) -> None:
        """Makes an exited process's log subject to the retention policy."""
        del t_ns
        entry = None if self._living is None else self._living.by_name.get(process)
        if entry is not None:
            self.logs.end(entry.number)

    def warn(self, t_ns: int, text: str) -> None:
        """Logs a warning unless it duplicates a recent one."""
        if text not in self.warnings:
            _LOG.warning("%s", text)
        super().warn(t_ns, text)
        del self.warnings[:-100]
