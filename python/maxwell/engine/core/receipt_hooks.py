"""The interface between the engine and a receipt writer."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.config import FleetConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger
    from maxwell.market.receipts.run_writer import Totals


class Accounting:
    """Hooks through which the engine reports process funding and usage to a receipt writer."""

    def open(self, fleet: FleetConfig) -> None:
        """Starts recording, after the run has passed validation."""

    def placed(self, entry: ProcessEntry) -> None:
        """Records that a process has been funded and assigned to a worker."""

    def turn(self) -> None:
        """Performs pending receipt work. Called once per event-loop iteration."""

    def is_due(self, live_count: int) -> bool:
        """Returns whether `epoch` would issue receipts, for which idle jobs must be settled."""
        del live_count
        return True

    def epoch(
        self,
        t_ns: int,
        entries: list[ProcessEntry],
        slots: Mapping[int, Slot],
        ledger: Ledger,
        reading: NodeReading,
    ) -> None:
        """Issues any receipts that are due. Call this after recording spending in the ledger."""

    def end(
        self,
        t_ns: int,
        entry: ProcessEntry,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str,
    ) -> None:
        """Issues a process's final receipt, after its remaining balance has been refunded."""

    def finish(self, totals: Totals) -> None:
        """Signs the run's final batch of receipts."""

    def close(self) -> str | None:
        """Closes the receipt file and returns a warning if the file is incomplete."""

    def write_summary(self, report: bytes) -> str | None:
        """Writes the signed run summary, which includes hashes of the report and event log.

        Returns a warning if the summary cannot be written.
        """
