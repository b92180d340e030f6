"""Charges the energy that assigned cards use above idle to their jobs, at one credit per µJ.

A card cannot be paid for in advance, so each reading adds to the job's debt, which counts against
its limits at once. A refilled job pays from its account first, because a card would empty its
balance between two top-ups. The rest is withdrawn from the balance, or kept from the final refund.

A job's *reserve* is what its cards can use at full power while it is being stopped. A *gap* is a
time in which a card cannot be read, so that its energy is estimated. A job whose account's income
can repay its debt is *throttled* (frozen) until then, and any other that runs out is *cut off*.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.energy.gpu.monitor import HUNG_NS
from maxwell.energy.gpu.readings import POLL_NS
from maxwell.engine.core.gpu_charges import GpuCharges
from maxwell.engine.core.job_funds import COSTLY_SHUTDOWN_DIVISOR, LOW_BALANCE_RENT_S
from maxwell.engine.core.spending_limits import out_of_funds
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.market.rent import rent_per_second
from maxwell.records.exit_status import ExitStatus
from maxwell.records.gpu_bill import GpuBill
from maxwell.runtimes.command.process_tree import parent_pid
from maxwell.units import NS_PER_S, format_energy, format_power

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.energy.gpu.monitor import GpuMonitor
    from maxwell.energy.gpu.readings import Reading
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Withdrawn

STOP_DELAY_NS: Final = 5 * POLL_NS
"""One period each for the sensor, the poll and the epoch, and two for the final reading."""
DEBT_RESERVES_MAX: Final = 6
"""The debt, in reserves, that income may repay. Queued kernels keep running after a freeze."""
UNKNOWN_LIMIT_MW: Final = 700_000
"""The power limit that is assumed for a card that reports none."""
PJ_PER_UJ: Final = 1_000_000
SENSOR_ERROR_PERCENT: Final = 5
"""The error that is assumed for a card whose counter agrees with its power readings."""
SHORT_GAP_NS: Final = 30 * NS_PER_S
"""How long an unreadable card is assumed to keep its last power."""
LATE_NS: Final = 4 * POLL_NS
"""The age of a reading that the reserve for stopping covers."""
UNKNOWN_PID_READINGS: Final = 5
"""A process that /proc does not list may have just exited, unless this many readings name it."""


class CardUsage:
    """A card's energy above idle since the reading `start`.

    In a gap, `extrapolate` assumes the last power for 30 s, and then full power unless the card is
    lost. A card `is_shared` once it has had a process that does not descend from the supervisor.

    Attributes:
        energy_uj: the measured energy, plus an estimate during a gap. It never decreases, so after
            too high an estimate it stands still until the readings have caught up.
    """

    def __init__(self, start: Reading, limit_mw: int) -> None:
        self._start = self.reading = start
        self.limit_mw: Final = limit_mw
        self.energy_uj = 0
        self.is_shared = bool(start.pids) or start.idle_shared
        self._power_mw = 0  # The latest known power above idle.
        self._unknown_uj = 0  # The most that the present gap may hide.
        self._mismatch_percent = 0
        self._own_pids: set[int] = set()
        self._unknown_pids: dict[int, int] = {}  # How many readings in a row have named each.

    @property
    def _measured_uj(self) -> int:
        return self.reading.above_idle_uj - self._start.above_idle_uj

    @property
    def _peak_mw(self) -> int:
        return max(self._power_mw, self.limit_mw - (self.reading.idle_mw or 0))

    @property
    def estimated_uj(self) -> int:
        return self.energy_uj - self._measured_uj

    @property
    def gaps(self) -> int:
        return self.reading.gaps - self._start.gaps + (self._start.gap is not None)

    @property
    def interval_uj(self) -> int:  # The error margin of `energy_uj`.
        percent = max(100 if self.is_shared else SENSOR_ERROR_PERCENT, self._mismatch_percent)
        step_uj = (self.reading.idle_mw or 0) * POLL_NS // PJ_PER_UJ  # The counter's resolution.
        gap_uj = max(self.estimated_uj, self._unknown_uj)
        return self._measured_uj * percent // 100 + step_uj + gap_uj

    def update(self, reading: Reading, supervisor_pid: int | None, now_ns: int) -> None:
        if reading.at_ns != self.reading.at_ns and not self.is_shared:
            self.is_shared = reading.mps or self._has_foreign(reading.pids, supervisor_pid)
        if reading.power_mw is not None:
            self._power_mw = max(0, reading.power_mw - (reading.idle_mw or 0))
        elif (elapsed_ns := reading.at_ns - self.reading.at_ns) > 0:
            step_uj = reading.above_idle_uj - self.reading.above_idle_uj
            self._power_mw = min(self.limit_mw, step_uj * PJ_PER_UJ // elapsed_ns)
        self.reading = reading
        self._mismatch_percent = max(self._mismatch_percent, reading.mismatch_percent)
        self.energy_uj = max(self.energy_uj, self._measured_uj)
        if reading.gap:
            self.extrapolate(now_ns)
        self._unknown_uj = self.unbilled_max_uj(now_ns, is_frozen=False) if reading.gap else 0

    def extrapolate(self, now_ns: int) -> None:
        """Adds an estimate of the energy since the last reading."""
        unread_ns = max(0, now_ns - self.reading.at_ns)
        energy_pj = self._power_mw * min(unread_ns, SHORT_GAP_NS)
        if self.reading.gap != "lost":  # The card may still be working, so limits must hold.
            energy_pj += self._peak_mw * max(0, unread_ns - SHORT_GAP_NS)
        self.energy_uj = max(self.energy_uj, self._measured_uj + energy_pj // PJ_PER_UJ)

    def unbilled_max_uj(self, now_ns: int, *, is_frozen: bool) -> int:
        """Returns the most that a silent card can have used beyond `energy_uj` and the reserve."""
        unread_ns = now_ns - self.reading.at_ns
        if self.reading.gap is None:  # A longer silence means that this process was suspended.
            unread_ns = min(unread_ns, HUNG_NS)
        power_mw = self._power_mw if is_frozen else self._peak_mw
        return max(0, power_mw * (unread_ns - LATE_NS) // PJ_PER_UJ - self.estimated_uj)

    def is_gone(self, now_ns: int) -> bool:
        """Returns whether the card has been lost for longer than its energy is estimated."""
        return self.reading.gap == "lost" and now_ns - self.reading.at_ns > SHORT_GAP_NS

    def warnings(self) -> Iterator[str]:
        """Yields the reasons to doubt `energy_uj`. A reason always has the same text."""
        reading = self.reading
        if self.gaps and reading.last_gap == "reset":
            yield f"{reading.gap_message}; the bill continues from the new value"
        elif self.gaps:
            yield f"{reading.gap_message}; energy that cannot be read is estimated from its power"
        if self.is_shared:
            yield (
                f"{reading.uuid} is shared with processes that were not traced to this job; "
                "the job pays for the whole card"
            )
        if reading.counter_frozen and reading.power_mw is None:
            yield f"{reading.uuid} has a frozen counter and reports no power; energy may be missing"
        elif reading.counter_frozen or reading.source != "counter":
            yield f"{reading.uuid} has no working energy counter, so its power is integrated"
        elif self._mismatch_percent:
            yield f"the energy counter of {reading.uuid} disagrees with its power readings"

    def _has_foreign(self, pids: tuple[int, ...], supervisor_pid: int | None) -> bool:
        self._own_pids.intersection_update(pids)
        before, self._unknown_pids = self._unknown_pids, {}
        for pid in set(pids) - self._own_pids:
            ancestor = parent_pid(pid)
            while ancestor and ancestor != supervisor_pid:
                ancestor = parent_pid(ancestor)
            if ancestor is None:  # `/proc` lacks it. An ancestor of 0 is the root of all processes.
                self._unknown_pids[pid] = before.get(pid, 0) + 1
            elif ancestor == supervisor_pid:
                self._own_pids.add(pid)
            else:
                return True
        return UNKNOWN_PID_READINGS in self._unknown_pids.values()


class _Job(NamedTuple):
    entry: ProcessEntry
    charges: GpuCharges
    cards: list[CardUsage]
    debits: deque[int]
    """The withdrawals that the job's cell has yet to confirm."""


def _unreadable_status(job: _Job, left_uj: int | None, now_ns: int) -> ExitStatus | None:
    """Returns the exit status of a job that cannot continue without readings from its cards."""
    is_frozen = job.entry.is_paused
    for card in job.cards:
        if card.is_gone(now_ns):
            return ExitStatus("lost", "supervisor_lost", card.reading.gap_message or "")
    unbilled_uj = sum(card.unbilled_max_uj(now_ns, is_frozen=is_frozen) for card in job.cards)
    if left_uj is None or unbilled_uj <= left_uj:
        return None
    return out_of_funds("its GPUs could not be read, and may have used up its funds")


class GpuBilling(Subsystem):
    """Bills cards every epoch, and decides when their jobs must be frozen or killed.

    Args:
        monitor: watches the assigned cards.
        withdraw: debits a standalone command's balance and returns the amount; None with cells.
    """

    def __init__(
        self,
        engine: EngineContext,
        monitor: GpuMonitor,
        withdraw: Callable[[int], int] | None = None,
    ) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._monitor = monitor
        self._withdraw = withdraw
        self._jobs: dict[int, _Job] = {}

    @property
    def pids(self) -> list[int]:
        return list(self._jobs)

    @property
    def limit_mw(self) -> int:
        return sum(job.charges.limit_mw for job in self._jobs.values())

    def open(self, entry: ProcessEntry) -> None:
        """Starts billing the cards of a command that is about to execute."""
        if not entry.cards.uuids or entry.gpu is not None:
            return
        cards = [
            CardUsage(self._monitor.reading(one), self._limit_mw(one)) for one in entry.cards.uuids
        ]
        limit_mw = sum(card.limit_mw for card in cards)
        entry.funds.shutdown_credits = reserve_uj = limit_mw * STOP_DELAY_NS // PJ_PER_UJ
        entry.gpu = GpuCharges(
            GpuBill(cards=",".join(entry.cards.uuids), reserve_uj=reserve_uj), limit_mw
        )
        job = self._jobs[entry.pid] = _Job(entry, entry.gpu, cards, deque())
        funds_uj = entry.config.energy_max_uj or (
            0 if entry.config.funding.is_refilled else entry.funds.full_credits
        )
        if 0 < funds_uj < reserve_uj:
            self._warn(
                entry,
                f"its GPUs can use {format_energy(reserve_uj)} before it is stopped, which is more "
                f"than its limit of {format_energy(funds_uj)}",
            )
        economy, count = self._engine.economy, sum(len(one.cards) for one in self._jobs.values())
        economy.cover_gpus(entry.config.account, cards=count)
        if self._has_income(entry) and not economy.has_default_cap and economy.net_mw < limit_mw:
            self._warn(
                entry,
                f"its GPUs can draw {format_power(limit_mw)}, more than the power cap allows, so "
                f"it may be slowed or stopped; {self._power_advice(job)}",
            )

    def _limit_mw(self, uuid: str) -> int:
        inventory = self._monitor.inventory
        card = None if inventory is None else inventory.card(uuid)
        return (0 if card is None else card.power_limit_mw) or UNKNOWN_LIMIT_MW

    def poll(self) -> None:
        for job in self._jobs.values():
            if job.charges.exited_ns is not None:
                self._read(job)

    def on_epoch(self) -> None:
        for job in self._jobs.values():
            self._read(job)
            if job.entry.is_scheduled and job.charges.exited_ns is None:
                slot = self._engine.settle(job.entry)  # This also keeps the job from being skipped.
                self._pay_from_account(job)
                self._pay_from_balance(job, slot.memory_bytes)
                self._enforce(job)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Completes the bill. `Economy.close` collects the remaining debt."""
        if (job := self._jobs.pop(entry.pid, None)) is not None:
            self._read(job, is_last=True)
            self._pay_from_account(job)

    # Readings.

    def _read(self, job: _Job, *, is_last: bool = False) -> None:
        entry, charges, cards, _ = job
        if charges.is_final:
            return
        now_ns = charges.exited_ns or self._engine.clock.source.monotonic_ns()
        for card in cards:
            card.update(
                self._monitor.reading(card.reading.uuid), entry.launch.supervisor_pid, now_ns
            )
            if is_last:  # A cell ended the job, so there is no time for another reading.
                card.extrapolate(now_ns)
            for text in card.warnings():
                self._warn(entry, text)
        before_uj = charges.bill.energy_uj
        charges.bill = replace(
            charges.bill,
            energy_uj=sum(card.energy_uj for card in cards),
            estimated_uj=sum(card.estimated_uj for card in cards),
            interval_uj=sum(card.interval_uj for card in cards),
            gaps=sum(card.gaps for card in cards),
            shared_cards=sum(card.is_shared for card in cards),
        )
        used_uj = charges.bill.energy_uj - before_uj
        self._engine.energy.gpu_uj += used_uj
        self._engine.economy.cover_gpus(entry.config.account, used_uj)
        if charges.exited_ns is not None:
            charges.is_final = all(card.reading.covers(now_ns) for card in cards)

    def _warn(self, entry: ProcessEntry, text: str) -> None:
        if text not in entry.warnings:
            entry.warnings.append(text)
            self._engine.journal.warn_about(self._engine.clock.elapsed_ns, entry.name, text)

    # Payment.

    def _in_account(self, entry: ProcessEntry) -> int:
        """Returns the credits that a job may still draw from its account."""
        return entry.funds.in_account(self._ledger) if self._withdraw is None else 0

    def _pay_from_account(self, job: _Job) -> None:
        entry, charges, _, debits = job
        if (credits := min(charges.owed_uj - sum(debits), self._in_account(entry))) > 0:
            self._ledger.burn_from_account(entry.pid, credits)
            entry.funds.count_refill(credits)
            charges.paid_credits += credits

    def _pay_from_balance(self, job: _Job, memory_bytes: int) -> None:
        entry, charges, _, debits = job
        kept = max(
            entry.funds.pause_reserve_credits, LOW_BALANCE_RENT_S * rent_per_second(memory_bytes)
        )
        kept += 0 if entry.calls is None else entry.calls.energy.pending
        credits = min(charges.owed_uj, entry.funds.balance(self._ledger) - kept) - sum(debits)
        if credits <= 0:
            return
        if self._withdraw is not None:
            self._burn(job, self._withdraw(credits))
        else:
            debits.append(credits)
            self._engine.send(entry, {"op": "withdraw", "pid": entry.pid, "credits": credits})

    def confirm(self, event: Withdrawn) -> bool:
        """Records a debit that a cell has confirmed; returns False if it was not for GPUs."""
        job = self._jobs.get(event.pid)
        if job is None or not job.debits or job.debits[0] != event.requested:
            return False
        job.debits.popleft()
        self._burn(job, event.credits)
        return True

    def _burn(self, job: _Job, credits: int) -> None:
        self._ledger.hold_request(job.entry.pid, credits)
        self._ledger.settle_inference(job.entry.pid, credits, burned=credits, premium=0)
        job.charges.paid_credits += credits

    # Limits.

    def _has_income(self, entry: ProcessEntry) -> bool:
        return entry.config.funding.is_refilled and self._engine.economy.has_income(
            entry.config.account
        )

    def _enforce(self, job: _Job) -> None:
        """Sets `is_throttled` and `cut_off`, which `PauseReserves` and the driver carry out.

        `balance` and `left` are net of the debt, and `left` adds what the account can pay now.
        `room` is what the job's limits allow in further top-ups, or None.
        """
        entry, charges, _, debits = job
        reserve_uj = charges.bill.reserve_uj
        # Reservations for model calls count, because most of each is refunded.
        balance = (
            self._ledger.statement(entry.pid).balance - entry.funds.parked_credits - charges.owed_uj
        )
        left, room = balance + self._in_account(entry), entry.funds.refill_max(self._ledger)
        can_repay = (  # Future income could reach the job, and its limits cover the debt.
            self._has_income(entry)
            and entry.funds.within_reservation(1) > 0
            and (room is None or balance + room > 0)
        )
        charges.is_throttled = can_repay and charges.owed_uj > sum(debits)
        if entry.funds.pause_reserve_credits:
            # Pause early enough that the readings still to come leave something for the pause.
            early = min(2 * reserve_uj, (entry.bill.local_uj + left) // COSTLY_SHUTDOWN_DIVISOR)
            charges.is_throttled |= left <= max(early, entry.funds.pause_reserve_credits)
        if charges.cut_off is not None:
            return
        if left < 0 and not can_repay:
            funds = "the rest of its funds while it was paused" if entry.is_paused else "its funds"
            charges.cut_off = out_of_funds(f"its GPUs used up {funds}")
        elif -left > DEBT_RESERVES_MAX * reserve_uj:
            charges.cut_off = out_of_funds(
                f"its GPUs used {format_energy(-left)} more than the power cap allowed; "
                + self._power_advice(job)
            )
        else:
            now_ns = self._engine.clock.source.monotonic_ns()
            with_top_ups = None if room is None else balance + room
            charges.cut_off = _unreadable_status(job, with_top_ups if can_repay else left, now_ns)

    def _power_advice(self, job: _Job) -> str:
        if self._engine.economy.has_default_cap:
            return "raise --power on the node that holds its account"
        if self._engine.economy.net_mw >= job.charges.limit_mw:
            return "raise --power or the account's income share"
        watts = -(-((self._engine.config.power_mw or 0) + job.charges.limit_mw) // 1_000)
        return f"pass `--power {watts}W` to `maxwell up` or `maxwell run`"
