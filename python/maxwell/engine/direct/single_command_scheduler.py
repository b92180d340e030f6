"""Schedules a standalone command: Linux runs it on all cores, up to the CPU time it can afford.

The command is never placed on a cell, which would confine it to one core. Instead, the driver
passes each sample of its supervisor to `charge`, and sends back the CPU limits of `ceilings_ns`.
An *overrun* is energy that a command may use beyond its balance; it is recorded as uncollected.
"""

from __future__ import annotations

import select
import time
from typing import TYPE_CHECKING, Final

from maxwell.energy import CpuTimes
from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.core.energy_attribution import command_tariff
from maxwell.engine.core.spending_limits import taxes_erasure
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.errors import InternalError
from maxwell.market.rent import RENT_PER_MIB, RENT_PER_PROCESS
from maxwell.records.run_metrics import CellRecord

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.runtimes.command.handle import Erasure

PID: Final = 1


class DirectScheduler:
    """Holds one command's credit balance and charges its usage.

    Implements `Scheduler`, and appears in reports as cell 0.

    Attributes:
        entry: the command, set when it is placed.
        readable: the descriptors that ended the last `wait`.
        overrun_max_uj: the total energy that the command may use beyond its balance.
    """

    entry: ProcessEntry

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._tariff = command_tariff(engine.model, engine.config)
        self._measured_uj = 0  # The energy that was charged at measured, not modelled, power.
        self.has_power_cap: Final = engine.economy.has_power_cap
        self.slot: Final = CommandSlot(pid=PID)
        self.readable: list[int] = []
        self.overrun_max_uj = 0
        self._poller = select.poll()
        self._supervisor_ns = 0
        self._epoch_ns = 0  # When the present epoch began.
        self._forgiven = 0  # The part of `slot.rent_unpaid` that no longer counts.

    def place(self, entry: ProcessEntry) -> None:
        """Moves the command's initial funds from its account to its spendable balance."""
        self.entry = entry
        entry.funds.open(self._ledger, spare_credits=0)
        self.slot.fund(self._ledger.lease_balance(entry.pid))
        entry.placed, entry.cell = True, 0
        entry.bill.energy_basis = self._tariff.constant_basis

    # Scheduler.

    def watch(self, source: int) -> None:
        self._poller.register(source, select.POLLIN)

    def wait(self, timeout_s: float | None) -> None:
        events = self._poller.poll(None if timeout_s is None else timeout_s * 1_000)
        self.readable = [descriptor for descriptor, _ in events]

    def send(self, cell: int, message: Message) -> None:
        """Applies a control message immediately."""
        match message:
            case {"op": "fund", "credits": int(credits)}:
                self.slot.fund(credits)
                self._collect_tax()
            case {"op": "withdraw", "credits": int(credits)} if self.entry.calls is not None:
                self.entry.calls.energy.withdrawn(credits, self.withdraw(credits))
            case _:
                raise InternalError(f"unsupported message for direct cell {cell}: {message!r}")

    def broadcast(self, message: Message) -> None:
        self.send(0, message)

    def on_kill(self, pid: int) -> None:
        """Does nothing, because a supervisor can kill a frozen command."""

    # Balance.

    def withdraw(self, credits: int) -> int:
        """Debits up to `credits` from the balance, and returns the amount."""
        taken = min(credits, self.slot.purse)
        self.slot.purse -= taken
        self.slot.sent += taken
        return taken

    @property
    def power_mw(self) -> int:
        return self._tariff.power_mw

    @property
    def balance(self) -> int:
        """Unspent credits, including those reserved for model calls and sub-budgets."""
        return (
            self.slot.purse + self._ledger.statement(PID).balance - self._ledger.lease_balance(PID)
        )

    @property
    def is_spent(self) -> bool:
        """Whether the command's balance is zero and no refund is expected.

        While model calls are in flight, a zero balance only pauses the command until one is billed.
        Refunds from sub-budgets are not awaited, because they may never come.
        """
        return not self.slot.purse and not (self.entry.calls and self.entry.calls.gateway.in_flight)

    def owes_rent(self) -> bool:
        """Returns whether a power-capped command has missed more than a second of rent.

        A brief shortfall between samples is forgiven once the balance recovers.
        """
        if self.slot.purse > self._rent_per_second():
            self._forgiven = self.slot.rent_unpaid
            return False
        return self.slot.rent_unpaid - self._forgiven > self._rent_per_second()

    def ceilings_ns(self) -> tuple[int, int]:
        """Returns two limits on cumulative CPU time, in nanoseconds.

        At the first limit, the command's funds run out. At the second, a shutdown warning is due.
        The second limit is 0 under a power cap and during an overrun.
        """
        slot, power_mw = self.slot, self._tariff.power_mw
        if self.overrun_max_uj:
            left_uj = max(0, self.overrun_max_uj - slot.uncollected_uj)
            return slot.affordable_ns(power_mw, slot.purse + left_uj), 0
        if self.has_power_cap:
            if self.entry.gpu is not None and self.entry.gpu.is_throttled:
                return slot.cpu_ns, 0
            # Reserve one second of rent, so that the command survives until its next income.
            return slot.affordable_ns(power_mw, max(0, slot.purse - self._rent_per_second())), 0
        reserve = self.entry.funds.shutdown_reserve(self.entry.funds.full_credits)
        before_warning = max(0, self.balance - reserve)
        return (
            slot.affordable_ns(power_mw, slot.purse),
            slot.affordable_ns(power_mw, min(slot.purse, before_warning + 1)),
        )

    def _rent_per_second(self) -> int:
        return RENT_PER_PROCESS + RENT_PER_MIB * -(-self.slot.memory_bytes // (1 << 20))

    # Usage.

    def charge(self, cpu_ns: int, memory_bytes: int, supervisor_ns: int) -> None:
        """Charges for new usage, up to the command's balance. CPU times are cumulative.

        Also ends the 100 ms accounting period if it is due. Using a timer instead would cause extra
        wake-ups while the command is idle.
        """
        now_ns = self._engine.clock.elapsed_ns
        self._supervisor_ns = max(self._supervisor_ns, supervisor_ns)
        slot, tariff, before_uj = self.slot, self._tariff, self.slot.energy_uj
        slot.charge(tariff.power_mw, cpu_ns, memory_bytes, now_ns)
        if tariff.is_measured:
            self._measured_uj += slot.energy_uj - before_uj
        self.entry.bill.energy_basis = tariff.basis(slot.energy_uj, self._measured_uj)
        if tariff.is_due(now_ns):
            tariff.update(self._engine.energy.read(), now_ns)
        self._collect_tax()
        if now_ns - self._epoch_ns >= EPOCH_NS:
            self._epoch_ns = now_ns
            self._engine.end_epoch()

    @property
    def epoch_end_ns(self) -> int:
        """The time from which `charge` ends the accounting period."""
        return self._epoch_ns + EPOCH_NS

    def record_erasure(self, erasure: Erasure) -> None:
        """Records the command's cumulative erasure. The next `charge` collects any tax on it."""
        self.slot.record_erasure(erasure)

    def charge_exit(self) -> None:
        """Records the memory that the command's exit released, and collects the remaining tax."""
        self.slot.erased_bits = 8 * self.slot.held_bytes
        if taxes_erasure(self.entry, self._engine.config):
            self.slot.tax_unpaid = self.slot.pay_tax(0)

    def _collect_tax(self) -> None:
        """Collects erasure tax, keeping one second of rent. Later funds pay for any shortfall."""
        if taxes_erasure(self.entry, self._engine.config) and not self.slot.tax_unpaid:
            self.slot.pay_tax(self._rent_per_second())

    def cpu_times(self) -> CpuTimes:
        """Returns the run's CPU times, excluding the calling program's other child processes."""
        gateway_ns = 0 if self.entry.calls is None else self.entry.calls.gateway.process.cpu_ns
        return CpuTimes(
            cells_ns=self.slot.cpu_ns,
            parent_ns=time.process_time_ns(),
            helpers_ns=self._supervisor_ns + gateway_ns,
        )

    def cell_record(self) -> CellRecord:
        """Returns the command's CPU time as the only per-cell entry of the run report."""
        cpu_ns = self.slot.cpu_ns
        return CellRecord(
            cell=0,
            cpu_ns=cpu_ns,
            slice_ns=cpu_ns,
            overhead_ns=0,
            idle_ns=max(0, self._engine.clock.elapsed_ns - cpu_ns),
            slices=0,
            decisions_digest=f"{0:016x}",
            restarts=0,
        )
