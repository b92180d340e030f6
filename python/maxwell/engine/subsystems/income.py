"""Mints credits over time and distributes them to accounts and purses."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.hooks import Subsystem
from maxwell.engine.subsystems.top_up import TopUps

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.energy import NodeReading
    from maxwell.engine.core.hooks import EngineContext
    from maxwell.engine.core.power import NodeEnergy
    from maxwell.engine.core.process_table import ProcessTable


class Income(Subsystem):
    """Pays income and tops up purses after each settlement.

    `accepts_jobs` indicates whether more processes can be submitted later.

    Attributes:
        reading: the latest reading of the node's energy meter.
    """

    reading: NodeReading

    def __init__(
        self, host: EngineContext, living: ProcessTable, energy: NodeEnergy, *, accepts_jobs: bool
    ) -> None:
        self._host = host
        self._living = living
        self._energy = energy
        self._top_ups = TopUps(host.economy.ledger, accepts_jobs=accepts_jobs)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Mints new credits, pays the basic income and refills purses."""
        del slots
        host, energy = self._host, self._energy
        self.reading = energy.read()
        host.economy.set_idle(energy.idle_power_mw)
        by_account = host.economy.income(
            self._living,
            elapsed_ns=host.clock.run_ns,
            system_uj=energy.system_uj(self.reading),
        )
        for account, credits in by_account.items():
            host.journal.event("income", host.clock.elapsed_ns, account=account, credits=credits)
        entries = self._living.current.values()
        for pid, credits in self._top_ups.refill(
            entries, by_account, host.clock.elapsed_ns
        ).items():
            host.fund(self._living.known[pid], credits)
