"""Bills a batch for its shared processes.

A shared process has no lease, so the batch's next process to exit carries its charges. The account
pays them when that process's lease closes (`Economy.close`), after every limit has been applied.
They travel beside the process's own bill, as `preload_bill`, to the usage report, the paying node
and the batch's totals.

The CPU time of shared processes belongs in `ProcessDriver.cpu_ns`. Charges that are added after the
batch's last exit on this node are never collected, so sample the processes before each `collect`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.preload_bill import PreloadBill, add_preload_bills

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext


class SharedBill:
    """The unpaid charges for a batch's shared processes on this node."""

    def __init__(self, engine: EngineContext) -> None:
        self._energy = engine.energy
        self._owed: PreloadBill | None = None

    def add(self, energy_uj: int, rent_credits: int) -> None:
        """Records usage since the last call."""
        assert min(energy_uj, rent_credits) >= 0, "BUG: a shared process's usage has decreased"
        if energy_uj or rent_credits:
            self._owed = add_preload_bills(self._owed, PreloadBill(energy_uj, rent_credits))
            self._energy.shared_uj += energy_uj

    def collect(self, entry: ProcessEntry) -> None:
        """Hands the debt to a process of the batch whose lease is about to close."""
        entry.bill.preload = add_preload_bills(entry.bill.preload, self._owed)
        self._owed = None
