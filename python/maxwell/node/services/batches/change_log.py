"""Tracks what the cluster's submitter has heard about portable batches, to send only changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.node.rpc.batch_messages import ClusterBatch
    from maxwell.node.services.batches.active_batch import ActiveBatch


class ChangeLog:
    """The portable batches by number.

    Attributes:
        pending: those that have changed since their last report, or that may change with time.
        known: those that have been reported.
        reports: the last report of each, unless the next one must be complete.
    """

    def __init__(self) -> None:
        self.pending: Final[dict[int, ActiveBatch]] = {}
        self.known: Final[dict[int, ActiveBatch]] = {}
        self.reports: Final[dict[int, ClusterBatch]] = {}
        self._ended: set[int] = set()

    def mark(self, batch: ActiveBatch) -> None:
        """Has the next sync look at a batch, if it is portable."""
        if batch.core.template.is_portable:
            self.pending[batch.number] = batch

    def resend(self, batch: ActiveBatch) -> None:
        """Has the next sync report all of a batch, including its template."""
        self.reports.pop(batch.number, None)
        self.mark(batch)

    def record(self, batch: ActiveBatch, report: ClusterBatch) -> None:
        """Notes a report. A batch that waits for a delay or its total stays pending."""
        self.known[batch.number] = batch
        self.reports[batch.number] = report
        if report.startable or not (batch.core.has_next or batch.core.has_delayed):
            del self.pending[batch.number]

    def remove(self, batch: ActiveBatch) -> None:
        """Notes that a batch has finished or left this node."""
        self.pending.pop(batch.number, None)
        self.reports.pop(batch.number, None)
        if self.known.pop(batch.number, None) is not None:
            self._ended.add(batch.number)

    def take_ended(self) -> set[int]:
        """Returns the known batches that were removed since the last call."""
        ended = self._ended
        self._ended = set()
        return ended
