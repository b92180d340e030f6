"""Accounting for a standalone command: its purse, ledger and run record.

Energy and rent are settled ten times a second, with a conservation check each time. The run
produces the same record, events and receipts as a fleet.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, cast

from maxwell.energy import CpuTimes, NodeMeter, attribute, unattributed_warning
from maxwell.engine.core.hooks import UsageStore
from maxwell.engine.core.job_limits import SHUTDOWN_DIVISOR, admit_credits, apply_limits, refill_max
from maxwell.engine.core.process import ExitStatus, ProcessEntry
from maxwell.market.ledger import Ledger
from maxwell.market.mint import open_books
from maxwell.records.run import REPORT_SCHEMA, CellRecord, RunRecord, exit_event_fields
from maxwell.runner.command.slot import CommandSlot
from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.config import FleetConfig
    from maxwell.energy import EnergyModel, EnergySplit
    from maxwell.engine.core.call_account import CallAccount
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.workload import Admitted
    from maxwell.engine.drivers.process.call_refusals import Mode

EPOCH_NS: Final = 100_000_000
PID: Final = 1


class CommandAccount:
    """Tracks a standalone command's balance and charges. Implements `CallContext`.

    Attributes:
        now_ns: the run's clock, set by the caller.
        keeper_ns: the supervisor's CPU time.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        journal: Journal,
        *,
        model: EnergyModel,
        program: Admitted,
    ) -> None:
        self._fleet = fleet
        self.journal = journal
        self._model = model
        self.mode: Mode = "command"
        self.has_budget = fleet.node.budget_uj is not None
        self.usage_store = UsageStore()
        self.ledger = Ledger()
        # The command gets the whole power cap; idle power and overhead are not deducted.
        self._mint = open_books(fleet, self.ledger, idle_power_mw=0)
        self._process = fleet.processes[0]
        self.entry = ProcessEntry(PID, self._process, program)
        self._slot = CommandSlot(pid=PID)
        self.ledger.lease(PID, self._process.account, self.entry.funds_credits)
        self._slot.fund(self.ledger.lease_balance(PID))
        self.now_ns = 0
        self.keeper_ns = 0
        self._meter = NodeMeter(model, time.monotonic_ns, self._cpu_times)
        self._reading = self._meter.read()
        self._epoch_ns = 0
        self._last_power = (0, 0)
        self._forgiven = 0

    def open(self) -> None:
        """Opens the journal and writes the start events."""
        name, account = self._process.name, self._process.account
        self.entry.placed = True
        self.entry.cell = 0
        journal = self.journal
        journal.start()
        journal.event(
            "run_started",
            0,
            schema="maxwell.events/1",
            seed=self._fleet.node.seed,
            cells=self._fleet.node.cells,
            deterministic=False,
            fleet=[name],
        )
        journal.event(
            "admitted",
            0,
            process=name,
            module_digest=self.entry.admitted.digest,
            module_bytes=0,
            functions=0,
            admission_credits=0,
        )
        if journal.receipts is not None:
            journal.receipts.open(self._fleet)
        journal.event(
            "spawned",
            0,
            process=name,
            account=account,
            cell=0,
            funds_credits=self.entry.funds_credits,
            metered_by=self.entry.metered_by,
        )
        journal.event("started", 0, process=name)
        journal.flush()

    # Balance.

    @property
    def left(self) -> int:
        """Unspent credits, including those reserved for model calls and sub-budgets."""
        return (
            self._slot.purse + self.ledger.statement(PID).balance - self.ledger.lease_balance(PID)
        )

    @property
    def is_spent(self) -> bool:
        """Whether the purse is empty and no refund is expected.

        While calls are in flight, an empty purse only pauses the command until one settles.
        Sub-budgets are not waited for, because they may never be settled.
        """
        return not self._slot.purse and not (
            self.entry.calls and self.entry.calls.gateway.in_flight
        )

    def owes_rent(self) -> bool:
        """Returns whether a power-capped command's income cannot cover its rent.

        A brief shortfall between samples is forgiven once the balance recovers.
        """
        if self._slot.purse > self._rent_per_second():
            self._forgiven = self._slot.rent_unpaid
            return False
        return self._slot.rent_unpaid - self._forgiven > self._rent_per_second()

    def ceilings_ns(self) -> tuple[int, int]:
        """Returns the affordable CPU time and the threshold for a shutdown warning."""
        slot, model = self._slot, self._model
        if self._fleet.node.power_mw is not None:
            # Reserve one second of rent, so that the command survives until its next income.
            return slot.affordable_ns(model, max(0, slot.purse - self._rent_per_second())), 0
        before_warning = max(0, self.left - self.entry.funds_credits // SHUTDOWN_DIVISOR)
        return (
            slot.affordable_ns(model, slot.purse),
            slot.affordable_ns(model, min(slot.purse, before_warning + 1)),
        )

    def _rent_per_second(self) -> int:
        from maxwell.rent import RENT_PER_MIB, RENT_PER_PROCESS

        return RENT_PER_PROCESS + RENT_PER_MIB * -(-self._slot.memory_bytes // (1 << 20))

    # Charges.

    def charge(self, cpu_ns: int, memory_bytes: int, keeper_ns: int) -> None:
        """Charges for new usage, up to the purse's balance. CPU times are cumulative."""
        self.keeper_ns = max(self.keeper_ns, keeper_ns)
        self._slot.charge(self._model, cpu_ns, memory_bytes, self.now_ns)
        if self.now_ns - self._epoch_ns >= EPOCH_NS:
            self._epoch_ns = self.now_ns
            self._end_epoch()

    def settle(self, entry: ProcessEntry) -> None:
        """Posts the command's spending to the ledger."""
        self.ledger.settle(entry.pid, self._slot)

    def withdraw(self, entry: ProcessEntry, credits: int) -> None:
        """Takes credits out of the purse for a model call."""
        assert entry.calls is not None
        taken = min(credits, self._slot.purse)
        self._slot.purse -= taken
        self._slot.sent += taken
        entry.calls.energy.withdrawn(credits, taken)

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        """Puts credits that the lease has received into the purse."""
        self._slot.fund(admit_credits(self.ledger, entry, credits))

    def peers(self, entry: ProcessEntry) -> tuple[CallAccount, ...]:
        """Returns no peers, because a standalone command does not share its account."""
        del entry
        return ()

    def _end_epoch(self) -> None:
        ledger, slot = self.ledger, self._slot
        ledger.settle(PID, slot)
        self._reading = self._meter.read()
        self._mint.epoch(ledger, elapsed_ns=self.now_ns, system_uj=0)
        account = self._process.account
        ledger.basic_income([account])
        if self._process.top_up and ledger.balance(account):
            maximum = refill_max(ledger, self.entry)
            credits = ledger.balance(account)
            credits = credits if maximum is None else min(credits, maximum)
            ledger.lease(PID, account, credits)
            slot.fund(credits)
        ledger.check({PID: slot})
        self.entry.update_meter(self.now_ns, cast("Slot", slot))
        if self.journal.receipts is not None:
            self.journal.receipts.epoch(
                self.now_ns,
                [self.entry],
                {PID: cast("Slot", slot)},
                ledger,
                self._reading,
            )
        self._sample()

    def _sample(self) -> None:
        before_uj, before_ns = self._last_power
        passed_ns = max(1, self.now_ns - before_ns)
        power_mw = (self._reading.metered_uj - before_uj) * 1_000_000 // passed_ns
        self._last_power = (self._reading.metered_uj, self.now_ns)
        view = self.entry.view()
        self.journal.event(
            "sample",
            self.now_ns,
            price_ppm=self._slot.price_ppm,
            power_mw=power_mw,
            processes=[
                [
                    view.name,
                    view.state,
                    view.bid_ppm,
                    view.price_ppm,
                    view.balance_credits,
                    view.energy_uj,
                ]
            ],
        )

    # Shutdown.

    def close(self, death: ExitStatus, left: int) -> None:
        """Settles the account and records the exit.

        Args:
            death: the exit status.
            left: the number of processes that the command left running.
        """
        entry, slot = self.entry, self._slot
        if self.entry.calls is not None:
            self.entry.calls.close()
        for text in entry.warnings:
            self.journal.warn(self.now_ns, text)
        self._end_epoch()
        death = apply_limits(self.ledger, entry, death)
        entry.returned_credits = self.ledger.close(PID, slot)
        if self.journal.receipts is not None:
            self.journal.receipts.end(
                self.now_ns,
                entry,
                cast("Slot", slot),
                self.ledger,
                self._reading,
                death.outcome,
            )
        entry.death = death
        entry.ended_ns = self.now_ns
        self.journal.event("died", self.now_ns, **exit_event_fields(entry.record()))
        self.ledger.check({})
        if left:
            noun = "process that it had" if left == 1 else "processes that it had"
            self.journal.warn(self.now_ns, f"{left} {noun} left running ended with it")

    def _cpu_times(self) -> CpuTimes:
        return CpuTimes(
            cells_ns=self._slot.cpu_ns,
            parent_ns=time.process_time_ns(),
            helpers_ns=self.keeper_ns
            + (0 if self.entry.calls is None else self.entry.calls.gateway.cpu_ns),
        )

    def record(self, started_at: str, *, interrupted: bool) -> RunRecord:
        """Finishes the journal and returns the run record.

        Args:
            started_at: the start time in UTC, ISO 8601.
            interrupted: whether the user interrupted the run.
        """
        reading = self._meter.read()
        process = self.entry.record()
        split: EnergySplit = attribute(reading, process.energy_uj, reading.system_uj)
        credits = self.ledger.totals({})
        conserved = credits.conserved and split.processes == credits.burned + process.uncollected_uj
        conserved = conserved and (self.entry.calls is None or self.entry.calls.is_conserved)
        warning = unattributed_warning(split, provenance=reading.provenance)
        if warning is not None:
            self.journal.warn(self.now_ns, warning)
        self.journal.finish(
            self.now_ns,
            credits=credits,
            income=self.ledger.income_paid(),
            energy=split,
            uncollected_uj=process.uncollected_uj,
            reading=reading,
            conserved=conserved,
            interrupted=interrupted,
        )
        return RunRecord(
            schema=REPORT_SCHEMA,
            version=__version__,
            seed=self._fleet.node.seed,
            deterministic=False,
            started_at=started_at,
            wall_ns=self.now_ns,
            conservation_ok=conserved,
            energy=split,
            interval_uj=reading.interval_uj,
            uncollected_uj=process.uncollected_uj,
            credits=credits,
            market_overhead_ratio=0.0,
            metering_overhead_ratio=0.0,
            cells=(
                CellRecord(
                    cell=0,
                    cpu_ns=self._slot.cpu_ns,
                    slice_ns=self._slot.cpu_ns,
                    overhead_ns=0,
                    idle_ns=max(0, self.now_ns - self._slot.cpu_ns),
                    slices=0,
                    decisions_digest=f"{0:016x}",
                    restarts=0,
                ),
            ),
            provenance=reading.provenance,
            model=self._model,
            processes=(process,),
            price_mean_ppm=self._slot.price_ppm,
            warnings=tuple(self.journal.warnings),
            interrupted=interrupted,
        )
