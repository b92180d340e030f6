"""Decides how many credits a process may receive, and tracks those that it has received.

`energy_max` is enforced when credits are added to a process's balance. The balance never exceeds
what the job may still spend, so cells do not need to check the limit.

A *refilled* job gets *top-ups* from its account, up to `energy_max` or else a default budget. Any
other has fixed funds. *Rent* is the charge per second for a process and its memory. If the account
is on another node, that node sets aside a *reservation*, which also limits the top-ups.

The ledger's *lease* has all of a process's credits, but its cell lacks two parts: *withheld* ones
arrive once it has started or moved, and *parked* ones stay back while they exceed `energy_max`.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.working_balance import RENT_S_MIN
from maxwell.market.rent import rent_per_second

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.working_balance import WorkingBalance
    from maxwell.market.ledger import Ledger

LOW_BALANCE_RENT_S: Final = 10
"""A balance is low if it pays fewer seconds of rent than this."""
SHUTDOWN_DIVISOR: Final = 10
"""A command gets SIGTERM with a tenth of its energy left. Model calls cannot use that tenth."""
COSTLY_SHUTDOWN_DIVISOR: Final = 3
"""A workload whose shutdown costs more, as copying back a VM's files does, keeps up to a third."""
_LIMIT_DELAY_DIVISOR: Final = 100
"""The weight of its batch may delay a job until rent has taken this part of its `energy_max`."""
_BUDGET_DELAY_DIVISOR: Final = 2
"""The same for the default budget, which only a runaway is meant to reach."""


class JobFunds:
    """One attempt's balance. Subsystems set its targets; only its methods count credits.

    `open` funds the start. `refill` limits each top-up by `within_reservation`, and then by
    `refill_max`. Credits that the ledger has assigned pass `admit_credits` on the way to the cell.

    Under an `energy_max` of 100 J, a job that used 30 J in earlier attempts and has received 60 J
    has a `headroom` of 10 J. Of a reward of 25 J, 10 J are admitted and 15 J are parked.

    After `allow_rent_debt`, the cell only counts rent that the process misses. `check_rent` then
    forgives that rent if a top-up has restored the balance, and otherwise sets `is_insolvent`.
    """

    def __init__(self, entry: ProcessEntry) -> None:
        self._entry: ProcessEntry = weakref.proxy(entry)  # A cycle would keep exited jobs alive.
        self.shutdown_credits = 0
        """The driver's estimate of what stopping the process and saving its results will cost."""
        self.withheld_credits = 0
        """Credits to add to the balance once the process has finished starting or migrating."""
        self.reduced_funds_uj: int | None = None
        """This attempt's funds, if its grant has less left than the default funds."""
        self.working_balance: WorkingBalance | None = None
        """Set if a daemon sizes the balance, because the job is refilled and has no `funds`."""
        self.opening_credits = 0
        """The credits that the account paid to start the process."""
        self.needed_credits = 0
        """The balance that a daemon's latest top-up aimed for, before anything to spare."""
        self.gets_only_rent = False
        """Whether top-ups leave out CPU time, because the job's batch is beyond its share."""
        self.may_owe_rent = False
        """Whether the engine, and not the cell, ends the process for unpaid rent.

        A broke process keeps only a second of rent, so the cell would kill it for a late top-up.
        """
        self.is_insolvent = False
        """Whether it has missed rent, and its account could not make up its balance."""
        self._forgiven_credits = 0  # The part of `slot.rent_unpaid` that has been forgiven.
        self.refilled_credits = 0
        """The total of the automatic top-ups that the process has received."""
        self.parked_credits = 0
        """Credits assigned to the process but withheld, because they would exceed `energy_max`."""
        self.account_reserved_credits = 0
        """The account's credits that top-ups must leave for pending processes."""
        self.account_credits: int | None = None
        """The account's balance at the latest top-up; None if it has an income or is remote."""
        self.returned_credits = 0
        """Credits refunded at exit: the remaining balance plus undelivered credits."""
        self.is_budget_announced = False
        """Whether a warning has named the default budget."""
        self.pause_reserve_credits = 0
        """The part of the balance that is reserved for rent while paused; 0 disables pausing."""
        self.memory_reserve_credits = 0
        """The part of a module's balance that CPU time leaves for the bond and the erasure tax."""
        self.warning_conditions: dict[str, Callable[[], bool]] = {}
        """For each warning about a limit that can be lifted, a test of whether it still holds."""

    @property
    def full_credits(self) -> int:
        """The largest initial balance: the configured funds, up to what is left of `energy_max`."""
        funds_uj = self.reduced_funds_uj or self._entry.config.funds_uj
        limit_uj = self._entry.config.energy_max_uj
        return (
            funds_uj
            if limit_uj is None
            else max(0, min(funds_uj, limit_uj - self._entry.job.prior.used_uj))
        )

    @property
    def start_credits(self) -> int:
        """The least that the account must have for the process to start."""
        if (sizes := self.working_balance) is None:
            return self.full_credits
        credits = min(self.full_credits, sizes.needed())
        reserved_uj = self._entry.config.reserved_uj
        return credits if reserved_uj is None else min(credits, reserved_uj)

    @property
    def initial_credits(self) -> int:
        """The funds that the job started with, even if the daemon has restarted since."""
        if self._entry.job.continuation is None:
            return self.full_credits
        return min(self._entry.config.funds_uj, self.full_credits + self._entry.job.carried_uj)

    @property
    def budget_used_uj(self) -> int:
        """The charges that count against the default budget."""
        return self._entry.job.carried_uj + self._entry.bill.local_uj

    @property
    def can_afford_delay(self) -> bool:
        """Whether rent has taken so little of the job's limit that it may be made to wait."""
        config, slot = self._entry.config, self._entry.slot
        funding, rent_uj = config.funding, 0 if slot is None else slot.rent
        if not funding.is_refilled:
            return False
        if config.energy_max_uj is not None:
            return rent_uj * _LIMIT_DELAY_DIVISOR < config.energy_max_uj
        return funding.budget_uj is None or rent_uj * _BUDGET_DELAY_DIVISOR < funding.budget_uj

    def is_low(self, slot: Slot) -> bool:
        """Returns whether `slot` shows that rent will soon use up what the process may spend."""
        rent_credits = LOW_BALANCE_RENT_S * rent_per_second(slot.memory_bytes)
        spendable = slot.purse - self.memory_reserve_credits
        return slot.pid == self._entry.pid and spendable < rent_credits

    def needs_refill(self, slot: Slot) -> bool:
        """Returns whether `slot` shows that a top-up should not wait for a regular settlement."""
        kept = self.memory_reserve_credits
        is_half_spent = 2 * (slot.purse - kept) < self.needed_credits - kept
        return self._entry.config.funding.is_refilled and (
            self.is_low(slot) or (slot.pid == self._entry.pid and is_half_spent)
        )

    def allow_rent_debt(self) -> None:
        """Keeps a late top-up from killing the process for rent. A pausable one needs no help."""
        config = self._entry.config
        if config.funding.is_refilled and config.on_broke != "pause" and not self.is_insolvent:
            self.may_owe_rent = True

    def rent_lack(self, ledger: Ledger, slot: Slot) -> int:
        """Returns one second of rent minus the free balance, which is negative for a surplus."""
        free = self.balance(ledger) - slot.bond - slot.stake
        return rent_per_second(slot.memory_bytes) - free

    def check_rent(self, ledger: Ledger, slot: Slot) -> None:
        """After a top-up, forgives the rent that was missed, or marks the process as insolvent."""
        if slot.rent_unpaid == self._forgiven_credits:
            return
        if self.rent_lack(ledger, slot) <= 0:
            self._forgiven_credits = slot.rent_unpaid
        else:
            self.may_owe_rent = False
            self.is_insolvent = True

    def open(self, ledger: Ledger, spare_credits: int, jobs: int = 1) -> int:
        """Funds the start of one of an account's `jobs`, and returns the amount."""
        credits, account = self.start_credits, self._entry.config.account
        if (sizes := self.working_balance) is not None and account not in ledger.dollar_payers:
            spare = self.within_reservation(sizes.affordable(spare_credits, jobs))
            credits = max(credits, min(spare, self.full_credits))
        ledger.lease(self._entry.pid, account, credits)
        self.opening_credits = credits
        return credits

    def balance(self, ledger: Ledger) -> int:
        """Returns the credits of the process's lease that it may spend."""
        return ledger.lease_balance(self._entry.pid) - self.parked_credits

    def in_account(self, ledger: Ledger) -> int:
        """Returns the credits that top-ups could add from the account's present balance."""
        config = self._entry.config
        free = ledger.balance(config.account) - self.account_reserved_credits
        return self.refillable(ledger, free) if config.funding.is_refilled else 0

    def shutdown_reserve(self, total: int) -> int:
        """Returns the part of a budget of `total` credits that a command keeps for its shutdown."""
        return max(
            total // SHUTDOWN_DIVISOR, min(self.shutdown_credits, total // COSTLY_SHUTDOWN_DIVISOR)
        )

    def received_credits(self, ledger: Ledger) -> int:
        """Returns the net credits that have entered the balance since the start, spent or not."""
        statement = ledger.statement(self._entry.pid)
        received = (
            statement.leased
            + statement.rewards
            + statement.received
            - statement.sent
            - statement.stakes_lost
        )
        # A process that changed cells before it started paid for admission under its first lease.
        received += self._entry.admitted.admission_credits - statement.admission
        from_account = 0 if self._entry.calls is None else self._entry.calls.energy.account_paid
        return received - from_account - self.parked_credits

    def headroom(self, ledger: Ledger) -> int | None:
        """Returns the part of `energy_max` that is not spent, reserved or in the balance.

        Returns None without a limit. The result is negative if the ledger has assigned the process
        credits above the limit, and `admit_credits` has not parked them yet.
        """
        limit_uj = self._entry.config.energy_max_uj
        if limit_uj is None:
            return None
        calls = self._entry.calls
        calls_uj = 0 if calls is None else calls.energy.outside_purse + calls.energy.waived
        limit_uj -= self._entry.sandboxes.bill(is_worst_case=True).used_uj
        limit_uj -= self._entry.bill.borrowed_uj
        return limit_uj - self._entry.job.prior.used_uj - self.received_credits(ledger) - calls_uj

    def refill_max(self, ledger: Ledger) -> int | None:
        """Returns the most credits that a top-up may add to the balance; None if unlimited."""
        room = self.headroom(ledger)
        budget_uj = self._entry.config.funding.budget_uj
        if room is None and budget_uj is not None:
            room = budget_uj - self.budget_used_uj - ledger.statement(self._entry.pid).balance
            # The budget covers this debt, but has not paid it yet.
            room += self._entry.bill.gpu_owed_uj
        return None if room is None else max(0, room)

    def within_reservation(self, credits: int) -> int:
        """Limits a top-up of `credits` to the unused part of the job's reservation, if any.

        A job that is paid from another node may use only what that node has reserved for it.
        """
        if (owner := self._entry.owner) and (shared_uj := owner.config.reserved_uj) is not None:
            # A sandbox shares the reservation of the job that owns it.
            left = shared_uj - owner.job.carried_uj - owner.bill.paid_credits
            left -= owner.sandboxes.bill().paid_credits
            return min(credits, max(0, left))
        reserved_uj = self._entry.config.reserved_uj
        if reserved_uj is None:
            return credits
        calls_uj = 0 if self._entry.calls is None else self._entry.calls.energy.account_paid
        reserved_uj -= self._entry.job.carried_uj if self._entry.job.is_judge else 0
        reserved_uj -= self._entry.sandboxes.bill().paid_credits
        left = reserved_uj - self.opening_credits - self.refilled_credits - calls_uj
        return min(credits, max(0, left))

    def _rent_beyond_reservation(self, ledger: Ledger) -> int:
        """Returns the rent that keeps a job alive while its home node is asked to reserve more."""
        slot = self._entry.slot
        if not self._entry.job.may_reserve_more or slot is None or not self.is_low(slot):
            return 0
        # A job that may owe rent needs no margin, and would only spend it on CPU time.
        margin_s = 0 if self.may_owe_rent else RENT_S_MIN - 1
        return self.rent_lack(ledger, slot) + margin_s * rent_per_second(slot.memory_bytes)

    def refillable(self, ledger: Ledger, credits: int) -> int:
        """Returns the part of a top-up that the job's limits and its reservation allow."""
        rent_credits = min(credits, self._rent_beyond_reservation(ledger))
        credits = max(self.within_reservation(credits), rent_credits)
        limit = self.refill_max(ledger)
        return max(0, credits if limit is None else min(credits, limit))

    def refill(self, ledger: Ledger, credits: int) -> int:
        """Records a top-up of at most `credits`, and returns the amount to deliver."""
        if credits <= 0 or not (credits := self.refillable(ledger, credits)):
            return 0
        ledger.lease(self._entry.pid, self._entry.config.account, credits)
        self.refilled_credits += credits
        return credits

    def admit_credits(self, ledger: Ledger, credits: int) -> int:
        """Returns how many of the newly assigned `credits` may be added to a process's balance.

        Any excess over `energy_max` is withheld in `parked_credits` and returns to the account at
        exit.
        """
        room = self.headroom(ledger)
        if room is None:
            return credits
        # `room` already counts `credits`. A shortfall parks some, and a surplus frees parked ones.
        admitted = max(0, credits + min(room, self.parked_credits))
        self.parked_credits += credits - admitted
        return admitted

    def waiting_credits(self, balance: int) -> int | None:
        """Returns the most rent that a paused process can still pay; None if nothing limits it.

        That is the least of the reserve for held calls, its balance and what its limits have left.
        A refilled job that awaits the operator still gets top-ups, so its account counts too.
        """
        entry, funding = self._entry, self._entry.config.funding
        limits = [] if entry.calls is None else [entry.calls.hold.reserve_credits]
        if not (funding.is_refilled and (entry.is_held or entry.awaits_resume)):
            limits.append(balance)
        elif self.account_credits is not None:
            limits.append(balance + self.account_credits)
        keeps_reserve = entry.capabilities.graceful_stop and not self.pause_reserve_credits
        for limit_uj, used_uj in (
            (entry.config.energy_max_uj, entry.bill.usage.used_uj),
            (funding.budget_uj, self.budget_used_uj),
        ):
            if limit_uj is not None:
                kept = self.shutdown_reserve(limit_uj) if keeps_reserve else 0
                limits.append(limit_uj - kept - used_uj)
        return min((max(0, limit) for limit in limits if limit is not None), default=None)

    def count_refill(self, credits: int) -> None:
        """Records credits that the account has paid other than through `refill`."""
        self.refilled_credits += credits

    def withhold(self, credits: int) -> None:
        self.withheld_credits += credits

    def take_withheld(self) -> int:
        credits, self.withheld_credits = self.withheld_credits, 0
        return credits

    def take_parked(self) -> int:
        credits, self.parked_credits = self.parked_credits, 0
        return credits
