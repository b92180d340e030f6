"""Reserves and charges the energy and dollar costs of a command's model API calls.

Both classes implement `maxwell.gateway.budget.Funds`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol, Self

from maxwell.engine.core.spending_limits import (
    SHUTDOWN_DIVISOR,
    headroom,
    received_credits,
    shutdown_reserve,
)
from maxwell.gateway.concurrent_shares import COST, ENERGY
from maxwell.gateway.shared_limits import LimitMember, LimitRoom
from maxwell.records.model_bill import total
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.process.model_call_scheduler import CallScheduler
    from maxwell.market.ledger import Ledger
    from maxwell.records.model_bill import Blocker


class PurseAccess(Protocol):
    """Debits and credits the balance (purse) that pays for a process's CPU time."""

    def settle(self, entry: ProcessEntry) -> object:
        """Records the process's spending so far in the ledger."""
        ...

    def withdraw(self, entry: ProcessEntry, credits: int) -> None:
        """Requests a debit from the balance. `CallEnergy.withdrawn` confirms it, now or later."""
        ...

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        """Adds credits to a process's balance. The ledger must already record the transfer."""
        ...


class Room(NamedTuple):
    """The amount that a model call may reserve under each constraint. None means unlimited.

    A negative amount says how far the constraint is already exceeded.
    """

    limit: int | None
    """The amount available under the job's own `energy_max` or `spend_max`."""
    payer: int | None
    """The amount available in the process balance, account or grant that pays."""

    @property
    def usable(self) -> int | None:
        """The smaller of `limit` and `payer`, at least 0; None if neither applies."""
        units = _smaller(self.limit, self.payer)
        return units and max(0, units)


def _smaller(first: int | None, second: int | None) -> int | None:
    return second if first is None else first if second is None else min(first, second)


class _CallFunds(ABC):
    """Base class that computes the balances of the `Funds` interface from `rooms` and `free`."""

    def __init__(self, ledger: Ledger, entry: ProcessEntry) -> None:
        self._ledger = ledger
        self._entry = entry
        self._account = entry.config.account
        self.reserved: int = 0
        self.spent: int = 0

    @abstractmethod
    def rooms(self) -> Room:
        """Returns the amounts available under the job's limit and from the paying account."""

    @property
    def room(self) -> int | None:
        """The largest amount that a model call may reserve, or None if unlimited."""
        return self.rooms().usable

    @property
    def free(self) -> int | None:
        """The amount available to cover a call that costs more than it reserved."""
        return self.room

    @property
    def left(self) -> int | None:
        """The unspent amount, including reservations; None if unlimited."""
        free = self.free
        return None if free is None else free + self.reserved

    @property
    def ceiling(self) -> int | None:
        """The total allowance for this process's calls, spent or not; None if unlimited."""
        left = self.left
        return None if left is None else left + self.spent

    @property
    def source(self) -> Self:
        """The object that backs these funds: always `self`, since they have no parent budget."""
        return self

    @abstractmethod
    def join_limits(self, scheduler: CallScheduler) -> list[LimitMember]:
        """Adds the job to each limit that it may share with other jobs."""


class CallDollars(_CallFunds):
    """Tracks the dollar cost of model calls against the job's, grant's and account's limits."""

    def __init__(self, ledger: Ledger, entry: ProcessEntry) -> None:
        super().__init__(ledger, entry)
        self._prior_microusd = total(entry.prior.models).cost_microusd
        self._daily = ledger.daily_limits
        self._totals, self._batch = ledger.batch_totals, entry.config.batch
        self._payer = ledger.grants.payer_of(self._account)
        self._grants: list[LimitMember] = []

    def rooms(self) -> Room:
        """Returns the micro-dollars that a call may reserve."""
        limit = self._entry.config.spend_max_microusd  # The operator can raise it.
        own = None if limit is None else limit - self._prior_microusd - self.reserved - self.spent
        grant = self._ledger.grants.remaining_microusd(self._account)
        daily, total = self._daily.remaining_microusd(self._payer), self._remaining_total()
        return Room(own, _smaller(grant, _smaller(daily, total)))

    def _remaining_total(self) -> int | None:
        return self._totals.remaining_microusd(self._batch)

    def blocker(self, needed: int) -> Blocker | Literal[""]:
        """Returns the limit that other jobs share and that cannot cover `needed` micro-dollars."""
        rooms: dict[Blocker, int | None] = {
            "total": self._remaining_total(),
            "daily": self._daily.remaining_microusd(self._payer),
            "grant": self._ledger.grants.remaining_microusd(self._account),
        }
        for kind, room in rooms.items():
            if room is not None and needed > max(0, room):
                return kind
        return ""

    def join_limits(self, scheduler: CallScheduler) -> list[LimitMember]:
        """Joins each grant above the job, its batch's total, and the daily limit, even if unset."""
        grants = self._ledger.grants

        def member(name: str, remaining: Callable[[], int | None]) -> LimitMember:
            return LimitMember(
                scheduler.limit(name, COST),
                lambda: None if (free := remaining()) is None else LimitRoom(free),
            )

        self._grants = [
            member(name, partial(grants.own_remaining_microusd, name))
            for name in grants.ancestry(self._account)
        ]
        daily = partial(self._daily.remaining_microusd, self._payer)
        members = [*self._grants, member(f"{self._payer}/day", daily)]
        if self._remaining_total() is not None:
            members.append(member(f"{self._batch}/total", self._remaining_total))
        return members

    @property
    def grant_ceiling(self) -> int | None:
        """The grant's allowance for this process's calls, spent or not; None if unlimited.

        It includes what other jobs have only reserved, most of which they release.
        """
        rooms = [room.free + one.held_elsewhere for one in self._grants if (room := one.room())]
        return max(0, min(rooms)) + self.reserved + self.spent if rooms else None

    def shared_shortfall(self, needed: int) -> str:
        """Describes the batch's total or the daily limit if it cannot cover `needed`."""
        if (blocker := self.blocker(needed)) == "total":
            spent = format_cost(self._totals.spent_microusd(self._batch))
            limit = format_cost(self._entry.config.total_spend_max_microusd or 0)
            return f"its batch has spent {spent} of --total-spend-max {limit}"
        return self._daily.describe(self._payer) if blocker == "daily" else ""

    def take_daily_warning(self) -> str:
        """Returns a warning for the first process that finds its account near the daily limit."""
        return self._daily.take_warning(self._payer)

    def hold(self, units: int) -> None:
        """Reserves `units` micro-dollars. A grant counts them as spent until they are released."""
        if units:
            self._ledger.grants.reserve_cost(self._account, units)
        self._daily.reserve(self._payer, units)
        self._totals.reserve(self._batch, units)
        self.reserved += units

    def release(self, units: int) -> None:
        """Frees a reservation."""
        self._ledger.grants.release_cost(self._account, units)
        self._daily.release(self._payer, units)
        self._totals.reserve(self._batch, -units)
        self.reserved -= units

    def spend(self, units: int) -> None:
        """Moves `units` from the reserved amount to the spent amount."""
        self.reserved -= units
        self.spent += units
        self._daily.spend(self._payer, units)
        self._totals.spend(self._batch, units)

    def record_overrun(self, units: int) -> None:
        """Charges a cost that exceeds the limit to every limit that other jobs share."""
        self._ledger.grants.release_cost(self._account, -units)
        self._daily.reserve(self._payer, units)
        self._daily.spend(self._payer, units)
        self._totals.reserve(self._batch, units)
        self._totals.spend(self._batch, units)


class CallEnergy(_CallFunds):
    """Pays for the energy of model calls from the account first, then from the process's balance.

    Spending stays within `energy_max`. A reservation leaves a tenth of the process's balance
    (purse) for CPU time, and a tenth of the account for the account's other processes. If call
    energy is only counted and not charged, a call still reserves credits from the balance when
    `energy_max` requires it. Otherwise CPU time could use the same part of the limit.

    Args:
        ledger: the ledger in which the process is funded.
        entry: the process.
        purse: access to the process's balance.
        is_paid: whether the energy is paid for; otherwise it is only counted.
        uses_account: whether the account may pay.

    Attributes:
        account_paid: the credits that the account has paid.
        pending: the credits requested from the process's balance that have not arrived yet.
    """

    def __init__(
        self,
        ledger: Ledger,
        entry: ProcessEntry,
        purse: PurseAccess,
        *,
        is_paid: bool,
        uses_account: bool,
    ) -> None:
        super().__init__(ledger, entry)
        self._purse = purse
        self._uses_account = uses_account
        self.is_paid = is_paid
        self.account_paid = 0
        self.pending = 0
        self._outside_held = 0
        """Energy reserved from the account, or against `energy_max` if calls are not charged."""
        self._purse_held = 0
        self._purse_paid = 0
        self._premium_due = 0
        """The part of `pending` that pays for turns in the auction."""
        self._unrecorded = 0
        """Spending to record in the ledger once the worker confirms the pending debit."""

    @property
    def outside_purse(self) -> int:
        """The call energy, spent or reserved, that the process's own balance does not cover."""
        return self.spent - self._unrecorded - self._purse_paid + self._outside_held

    def rooms(self) -> Room:
        """Returns the microjoules that a call may reserve."""
        return self._rooms(keeps_reserves=True)

    @property
    def free(self) -> int | None:
        """The energy available to cover a call that costs more than it reserved.

        Includes the 10% margins that reservations must leave unused.
        """
        return self._rooms(keeps_reserves=False).usable

    def _rooms(self, *, keeps_reserves: bool) -> Room:
        limit_uj = self._entry.config.energy_max_uj
        if limit_uj is None and not self.is_paid:
            return Room(None, None)
        self._purse.settle(self._entry)
        limit = payer = None
        if limit_uj is not None:
            limit = (headroom(self._ledger, self._entry) or 0) + self._in_purse(False)
            limit -= shutdown_reserve(self._entry, limit_uj) if keeps_reserves else 0
        if self.is_paid:
            payer = self._in_account(keeps_reserves) + self._in_purse(keeps_reserves)
        return Room(limit, payer)

    def _in_purse(self, keeps_reserve: bool) -> int:
        entry, config = self._entry, self._entry.config
        credits = self._ledger.lease_balance(entry.pid) - entry.parked_credits - self.pending
        reserve = entry.pause_reserve_credits
        if keeps_reserve:
            is_refilled = config.top_up or config.default_budget_uj
            received = received_credits(self._ledger, entry) - entry.repaid_rent_credits
            funded = entry.funds_credits if is_refilled else received
            reserve = max(reserve, shutdown_reserve(entry, funded))
        return max(0, credits - reserve)

    def _in_account(self, keeps_reserve: bool) -> int:
        credits = self._ledger.balance(self._account) if self._uses_account else 0
        return self._without_reserve(credits) if keeps_reserve else max(0, credits)

    def _without_reserve(self, credits: int) -> int:
        return max(0, credits - (credits + self._outside_held) // SHUTDOWN_DIVISOR)

    def join_limits(self, scheduler: CallScheduler) -> list[LimitMember]:
        """Joins the account, or each grant above the job, if it pays for calls."""
        if not (self.is_paid and self._uses_account):
            return []
        ledger = self._ledger
        root = ledger.grants.root_account(self._account)

        def room(name: str) -> LimitRoom | None:
            credits = ledger.balance(root) if name == root else ledger.grants.own_remaining_uj(name)
            if credits is None:
                return None
            self._purse.settle(self._entry)
            return LimitRoom(self._without_reserve(credits), self._in_purse(True))

        return [
            LimitMember(
                scheduler.limit(name, ENERGY), partial(room, name), lambda: self._outside_held
            )
            for name in list(ledger.grants.ancestry(self._account)) or [root]
        ]

    def hold(self, units: int) -> None:
        """Reserves `units` microjoules for a call.

        Any part taken from the process's balance stays pending until `withdrawn` confirms it.
        """
        from_account = None
        if self.is_paid:
            # Only a call that exceeds its reservation may use the 10% margins. The account's margin
            # is used first.
            beyond_purse = min(units - self._in_purse(True), self._in_account(False))
            from_account = max(self._in_account(True), beyond_purse)
        most = Room(headroom(self._ledger, self._entry), from_account).usable
        outside = units if most is None else min(units, most)
        if outside and self.is_paid:
            self._ledger.hold_call(self._account, outside)
        self._outside_held += outside
        self.reserved += units
        if units > outside:
            self.pending += units - outside
            self._purse.withdraw(self._entry, units - outside)

    def pay_premium(self, credits: int) -> None:
        """Charges the process's balance for a turn. Like a premium on CPU time, it is a fee."""
        self._premium_due += credits
        self.pending += credits
        self._purse.withdraw(self._entry, credits)

    def withdrawn(self, requested: int, credits: int) -> None:
        """Records that the scheduler debited `credits` in response to a request for `requested`."""
        self._ledger.hold_request(self._entry.pid, credits)
        self.pending -= requested
        if premium := min(credits, self._premium_due):
            self._ledger.settle_inference(self._entry.pid, premium, burned=0, premium=premium)
            self._entry.inference_premium += premium
        self._premium_due = min(self.pending, self._premium_due - premium)
        self._purse_held += credits - premium
        self._reconcile()

    def release(self, units: int) -> None:
        """Frees a reservation."""
        self.reserved -= units
        self._reconcile()

    def spend(self, units: int) -> None:
        """Moves `units` from the reserved amount to the spent amount."""
        self.reserved -= units
        self.spent += units
        self._unrecorded += units
        self._reconcile()

    def _reconcile(self) -> None:
        """Records spending in the ledger and refunds held credits that no reservation needs."""
        outside_price = min(self._unrecorded, self._outside_held)
        purse_price = min(self._unrecorded - outside_price, self._purse_held)
        self._unrecorded -= outside_price + purse_price
        outside_kept = min(self._outside_held - outside_price, self.reserved)
        purse_kept = min(self._purse_held - purse_price, self.reserved - outside_kept)
        outside_ended, self._outside_held = self._outside_held - outside_kept, outside_kept
        purse_ended, self._purse_held = self._purse_held - purse_kept, purse_kept
        entry = self._entry
        if not self.is_paid:
            purse_price = 0
        elif outside_ended:
            self._ledger.settle_call(self._account, outside_ended, outside_price, process=entry.pid)
            self.account_paid += outside_price
        if purse_ended:
            self._ledger.settle_purse_call(entry.pid, purse_ended, purse_price)
            self._purse_paid += purse_price
        entry.request_credits = self.account_paid + self._purse_paid
        if purse_ended > purse_price or entry.parked_credits:
            self._purse.fund(entry, purse_ended - purse_price)
