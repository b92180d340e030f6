"""Reserves and charges the energy and dollar costs of a command's model API calls.

Both classes implement the gateway's `Funds`. It checks `room`, calls `hold` for a call's worst
case, and afterwards `spend` for the real cost and `release` for the rest. *Borrowed* dollars are
those of recorded replies that a job reuses: they count against its own limit, but nobody pays.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Protocol, Self

from msgspec import Struct
from msgspec.structs import replace

from maxwell.engine.core.spending_limits import without_reserve
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.gateway.engine.funds.shared_limits import LimitMember, LimitRoom
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
    from maxwell.market.ledger import Ledger
    from maxwell.market.payer_limits import PayerLimits


class BalanceAccess(Protocol):
    """Debits and credits the balance that pays for a process's CPU time."""

    def settle(self, entry: ProcessEntry) -> object:
        """Records the process's spending so far in the ledger."""
        ...

    def withdraw(self, entry: ProcessEntry, credits: int) -> None:
        """Requests a debit from the balance. `CallEnergy.withdrawn` confirms it, now or later."""
        ...

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        """Adds credits to a process's balance. The ledger must already record the transfer."""
        ...


class Room(Struct, frozen=True, gc=False):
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
        return None if units is None else max(0, units)


def _smaller(first: int | None, second: int | None) -> int | None:
    """Returns the lower of two limits, where None is unlimited."""
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)


class _CallFunds(ABC):
    """Base class that computes the balances of the `Funds` interface from `rooms` and `free`.

    Under a limit of $100, with $20 spent and $30 reserved, `room` and `free` are $50, `left` is $80
    and `ceiling` is $100. For energy, `free` also includes the margins that `room` leaves out.
    """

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
    """Tracks the dollar cost of model calls against the job's own limit and its payer's."""

    def __init__(self, ledger: Ledger, entry: ProcessEntry, limits: PayerLimits) -> None:
        super().__init__(ledger, entry)
        self._prior_microusd = total(entry.job.prior.models).cost_microusd
        self.borrowed = total(entry.job.prior.models).borrowed_microusd
        """The cost of reused replies that counts against the job's own limit, but no other."""
        self.limits = limits
        self._grants: list[LimitMember] = []
        self._job_limit: LimitMember | None = None
        """The process's part in a `spend_max` that a job shares with its sandboxes."""

    def reload_prior(self) -> None:
        """Takes up a correction of what the job's earlier processes have spent."""
        self._prior_microusd = total(self._entry.job.prior.models).cost_microusd

    def rooms(self) -> Room:
        """Returns the micro-dollars that a call may reserve.

        A job shares its `spend_max` with its sandboxes, so each counts what the others have spent
        or reserved. The payer's room is the least of its grants, batch total and daily limit.
        """
        entry = self._entry
        own = entry.config.spend_max_microusd  # The operator can raise it.
        if own is not None:
            own -= self._prior_microusd + self.reserved + self.spent
            if self.borrowed and entry.config.own_spend_max_microusd is not None:
                own -= self.borrowed
            if entry.sandboxes.active or entry.sandboxes.closed.models:
                own -= entry.sandboxes.committed_microusd
        if entry.owner is not None:
            own = _smaller(own, self._shared_room())
        payer = None
        for room in self.limits.remaining_microusd().values():
            if room is not None:
                payer = _smaller(payer, room)
        return Room(0 if self.lacks_job else own, payer)

    @property
    def lacks_job(self) -> bool:
        """Whether this is a sandbox whose calls no job would pay for."""
        sandbox = self._entry.config.sandbox
        if sandbox is None:
            return False
        if not sandbox.may_call_models:
            return True
        job = self._entry.owner
        if job is None:
            return bool(sandbox.owner)  # It names a job that is not running.
        return job.sandboxes.are_awaited

    def _shared_room(self) -> int | None:
        """Returns the rest of a job's `spend_max` while it shares that limit with sandboxes."""
        job = self._entry.owner or self._entry
        limit = job.config.spend_max_microusd
        if limit is None or not job.sandboxes.active:
            return None
        committed = total(job.job.prior.models).cost_microusd + job.sandboxes.committed_microusd
        if job.calls is not None:
            committed += job.calls.committed_microusd
        if job.calls is not None and job.config.own_spend_max_microusd is not None:
            committed += job.calls.borrowed_microusd
        return limit - committed

    @property
    def own_room(self) -> int | None:
        """The room under `spend_max`, once the calls of the job's other processes have ended."""
        room = self.rooms().limit
        if room is None or self._job_limit is None or self.lacks_job:
            return room
        return room + self._job_limit.held_elsewhere

    @property
    def has_daily_limit(self) -> bool:
        return self.limits.remaining_microusd().get("daily") is not None

    @property
    def is_bound_by_total(self) -> bool:
        """Whether the total of the job's batch runs out no later than the job's own limit."""
        shared = self.limits.remaining_microusd().get("total")
        return shared is not None and shared <= (self.rooms().limit or 0)

    def excess_microusd(self, unbilled: int) -> int:
        """Returns how far settled calls have exceeded `spend_max` or the batch's total.

        `unbilled` is the cost of a call that has been paid, but is not on the job's bill yet.
        """
        if self.room != 0:
            return 0
        job = self._entry.owner or self._entry
        excess = self.limits.total_excess_microusd(self.reserved)
        limit = job.config.spend_max_microusd
        if limit is None:
            return excess
        return max(excess, total(job.bill.usage.models).cost_microusd + unbilled - limit)

    def blocker(self, needed: int) -> str:
        """Returns the limit that other jobs share and that cannot cover `needed` micro-dollars."""
        for kind, room in self.limits.remaining_microusd().items():
            if room is not None and needed > max(0, room):
                return kind
        return ""

    def join_limits(self, scheduler: CallScheduler) -> list[LimitMember]:
        """Joins each grant above the job, its batch's total, and the daily limit, even if unset."""
        members = [
            LimitMember.of_dollars(scheduler.limit(name, COST), remaining)
            for name, remaining in self.limits.queues().items()
        ]
        self._grants = [one for one in members if one.limit.name in self._ledger.grants]
        self._job_limit = None
        job = self._entry.owner or self._entry
        may_have_sandboxes = job.launch.extend_config is not None
        if may_have_sandboxes and job.config.spend_max_microusd is not None:
            limit = scheduler.limit(f"{job.number}/job", COST)
            self._job_limit = LimitMember.of_dollars(limit, self._shared_room)
            members.append(self._job_limit)
        return members

    @property
    def grant_ceiling(self) -> int | None:
        """The grant's allowance for this process's calls, spent or not; None if unlimited.

        It includes what other jobs have only reserved, most of which they release.
        """
        unspent = None
        for grant in self._grants:
            room = grant.room()
            if room is not None:
                unspent = _smaller(unspent, room.free + grant.held_elsewhere)
        if unspent is None:
            return None
        return max(0, unspent) + self.reserved + self.spent

    def hold(self, units: int) -> None:
        """Reserves `units` micro-dollars. A grant counts them as spent until they are released."""
        self.limits.reserve(units)
        self.reserved += units

    def release(self, units: int) -> None:
        self.hold(-units)

    def spend(self, units: int) -> None:
        self.reserved -= units
        self.spent += units
        self.limits.spend(units)

    def record_overrun(self, units: int) -> None:
        """Charges a cost that exceeds the limit to every limit that other jobs share."""
        self.limits.reserve(units)
        self.limits.spend(units)


class CallEnergy(_CallFunds):
    """Pays for the energy of model calls from the account first, then from the process's balance.

    Spending stays within `energy_max`. A reservation leaves a tenth of the process's balance
    (purse) for CPU time, and a tenth of the account for the account's other processes. If call
    energy is only counted and not charged, a call still reserves credits from the balance when
    `energy_max` requires it. Otherwise CPU time could use the same part of the limit.

    `hold` splits a reservation into an outside part, which the account holds, and a purse part,
    which is `pending` until `withdrawn` confirms it. After `spend` or `release`, `_reconcile`
    charges both parts in that order, and refunds what no call needs any more. For example, a call
    reserves 60 J from the account and 40 J from the purse, and costs 70 J. The account then pays
    60 J, and the purse pays 10 J and gets 30 J back.

    The balance falls as the process computes, so `rooms`, `room` and `free` call `settle_cpu_time`
    before they read it.

    Args:
        ledger: the ledger in which the process is funded.
        is_paid: whether the energy is paid for; otherwise it is only counted.
        uses_account: whether the account may pay.

    Attributes:
        account_paid: the credits that the account has paid.
        pending: the credits requested from the process's balance that have not arrived yet.
        waived: the energy of settled calls that counts against limits, but is not charged.
    """

    def __init__(
        self,
        ledger: Ledger,
        entry: ProcessEntry,
        balance: BalanceAccess,
        *,
        is_paid: bool,
        uses_account: bool,
    ) -> None:
        super().__init__(ledger, entry)
        self._balance = balance
        self._uses_account = uses_account
        self._is_remote = bool(
            entry.config.home_share or (entry.config.sandbox and entry.config.home_node)
        )
        self._ceiling_credits = 0  # What an account on another node can pay in all.
        self.is_paid = is_paid
        self.account_paid = 0
        self.pending = 0
        self.waived = 0
        self._waiver = 0
        """The part of the next spending that will be waived."""
        self._outside_held = 0
        """Energy reserved from the account, or against `energy_max` if calls are not charged."""
        self._purse_held = 0  # Credits that have left the balance for calls in flight.
        self._purse_paid = 0  # Credits that the balance has paid for settled calls.
        self._premium_due = 0
        """The part of `pending` that pays for turns in the auction."""
        self._unrecorded = 0
        """Spending to record in the ledger once the worker confirms the pending debit."""

    @property
    def outside_spent(self) -> int:
        """The energy of settled calls that is neither waived nor paid from the balance."""
        return self.spent - self.waived - self._unrecorded - self._purse_paid

    @property
    def outside_purse(self) -> int:
        """The call energy, spent or reserved, that the process's own balance does not cover."""
        return self.outside_spent + self._outside_held

    @property
    def account_held(self) -> int:
        """The credits that calls in flight have taken from an account on this node."""
        return self._outside_held if self.is_paid and not self._is_remote else 0

    @property
    def own_credits(self) -> int:
        """The credits that a call may reserve from the balance, as of `settle_cpu_time`."""
        return self._in_purse(keeps_reserve=True)

    def settle_cpu_time(self) -> None:
        """Records in the ledger what the process has spent from its balance so far."""
        self._balance.settle(self._entry)

    def set_ceiling(self, credits: int | None) -> None:
        """Sets what an account on another node can pay in all; None if it only counts energy."""
        self.is_paid = credits is not None
        self._ceiling_credits = credits or 0
        has_unpaid_calls = not self.is_paid
        if self._entry.config.has_unpaid_calls != has_unpaid_calls:  # It outlasts a crash.
            self._entry.config = replace(self._entry.config, has_unpaid_calls=has_unpaid_calls)

    @property
    def room(self) -> int | None:
        """The largest amount that a model call may reserve, or None if unlimited."""
        entry = self._entry
        if self.is_paid or entry.owner or entry.config.energy_max_uj is not None:
            return self.rooms().usable
        return None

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
        """The limit's room includes the purse, whose credits `headroom` counts as already used."""
        limit = self._room_in_owner(keeps_reserve=keeps_reserves)
        energy_max_uj = self._entry.config.energy_max_uj
        if energy_max_uj is None and not self.is_paid:
            return Room(limit, None)
        self.settle_cpu_time()
        if energy_max_uj is not None:
            funds = self._entry.funds
            limit = (funds.headroom(self._ledger) or 0) + self._in_purse(keeps_reserve=False)
            if keeps_reserves:
                limit -= funds.shutdown_reserve(energy_max_uj)
        if not self.is_paid:
            return Room(limit, None)
        payer = self._in_account(keeps_reserve=keeps_reserves)
        payer += self._in_purse(keeps_reserve=keeps_reserves)
        if not self._uses_account:  # A standalone command's budget is also its limit.
            payer -= self.waived
        return Room(limit, payer)

    def _room_in_owner(self, *, keeps_reserve: bool) -> int | None:
        """Returns the rest of the `energy_max` of the job that owns this sandbox, if any."""
        job = self._entry.owner
        if job is None or job.config.energy_max_uj is None:
            return None
        room = job.config.energy_max_uj - job.bill.worst_usage.used_uj
        if keeps_reserve:
            room -= job.funds.shutdown_reserve(job.config.energy_max_uj)
        return room

    def _in_purse(self, *, keeps_reserve: bool) -> int:
        entry, config = self._entry, self._entry.config
        credits = entry.funds.balance(self._ledger) - self.pending
        reserve = entry.funds.pause_reserve_credits
        if keeps_reserve:
            received = entry.funds.received_credits(self._ledger)
            funded = entry.funds.full_credits if config.funding.is_refilled else received
            reserve = max(reserve, entry.funds.shutdown_reserve(funded))
        return max(0, credits - reserve)

    def _in_account(self, *, keeps_reserve: bool) -> int:
        if self._is_remote:
            credits = self._ceiling_credits - self.outside_purse
        else:
            credits = self._ledger.balance(self._account) if self._uses_account else 0
        return self._without_reserve(credits) if keeps_reserve else max(0, credits)

    def _without_reserve(self, credits: int) -> int:
        return without_reserve(credits, self._outside_held)

    def join_limits(self, scheduler: CallScheduler) -> list[LimitMember]:
        """Joins the account, or each grant above the job, if it pays for calls."""
        if self._is_remote or not (self.is_paid and self._uses_account):
            return []
        ledger = self._ledger
        root = ledger.grants.root_account(self._account)

        def room(name: str) -> LimitRoom | None:
            credits = ledger.balance(root) if name == root else ledger.grants.own_remaining_uj(name)
            if credits is None:
                return None
            self.settle_cpu_time()
            return LimitRoom(self._without_reserve(credits), self.own_credits)

        return [
            LimitMember(
                scheduler.limit(name, ENERGY), partial(room, name), lambda: self._outside_held
            )
            for name in list(ledger.grants.ancestry(self._account)) or [root]
        ]

    def hold(self, units: int) -> None:
        """Reserves microjoules. A part from the purse is pending until `withdrawn` confirms it."""
        outside = self._outside_part(units)
        if outside and self.is_paid and not self._is_remote:
            self._ledger.hold_call(self._account, outside)
        self._outside_held += outside
        self.reserved += units
        if units > outside:
            self.pending += units - outside
            self._balance.withdraw(self._entry, units - outside)

    def _outside_part(self, units: int) -> int:
        """Returns the part of a new reservation that need not come from the process's balance."""
        from_account = None
        if self.is_paid:
            # Only a call that exceeds its reservation may use the 10% margins. The account's margin
            # is used first.
            beyond_purse = units - self._in_purse(keeps_reserve=True)
            with_margin = min(beyond_purse, self._in_account(keeps_reserve=False))
            from_account = max(self._in_account(keeps_reserve=True), with_margin)
        most = _smaller(self._entry.funds.headroom(self._ledger), from_account)
        return units if most is None else min(units, max(0, most))

    def waive(self, units: int) -> None:
        """Has the next `units` of spending refunded instead of charged."""
        self._waiver += units

    def pay_premium(self, credits: int) -> None:
        """Charges the process's balance for a turn. Like a premium on CPU time, it is a fee."""
        self._premium_due += credits
        self.pending += credits
        self._balance.withdraw(self._entry, credits)

    def withdrawn(self, requested: int, credits: int) -> None:
        """Records that the scheduler debited `credits` in response to a request for `requested`."""
        self._ledger.hold_request(self._entry.pid, credits)
        self.pending -= requested
        premium = min(credits, self._premium_due)
        if premium:
            self._ledger.settle_inference(self._entry.pid, premium, burned=0, premium=premium)
            self._entry.bill.host_premium_credits += premium
        self._premium_due = min(self.pending, self._premium_due - premium)
        self._purse_held += credits - premium
        self._reconcile()

    def release(self, units: int) -> None:
        self.reserved -= units
        self._reconcile()

    def spend(self, units: int) -> None:
        self.reserved -= units
        self.spent += units
        waived = min(units, self._waiver)
        self._waiver -= waived
        self.waived += waived
        self._unrecorded += units - waived
        self._reconcile()

    def _reconcile(self) -> None:
        """Records spending in the ledger and refunds held credits that no reservation needs."""
        involves_ledger = self.is_paid or self._purse_held or self._entry.funds.parked_credits
        if not involves_ledger and self._outside_held >= self._unrecorded + self.reserved:
            self._outside_held = self.reserved  # The energy is only counted.
            self._unrecorded = 0
            return

        # The outside part goes first, both to pay for spending and to back the open reservations.
        outside_price = min(self._unrecorded, self._outside_held)
        purse_price = min(self._unrecorded - outside_price, self._purse_held)
        outside_kept = min(self._outside_held - outside_price, self.reserved)
        purse_kept = min(self._purse_held - purse_price, self.reserved - outside_kept)
        # The rest of each part ends: its price is charged, and the remainder is refunded.
        outside_ended = self._outside_held - outside_kept
        purse_ended = self._purse_held - purse_kept
        self._unrecorded -= outside_price + purse_price
        self._outside_held = outside_kept
        self._purse_held = purse_kept

        entry = self._entry
        if not self.is_paid:
            purse_price = 0
        elif outside_ended and not self._is_remote:
            self._ledger.settle_call(self._account, outside_ended, outside_price, process=entry.pid)
            self.account_paid += outside_price
        if purse_ended:
            self._ledger.settle_purse_call(entry.pid, purse_ended, purse_price)
            self._purse_paid += purse_price
        entry.bill.request_credits = self.account_paid + self._purse_paid
        if purse_ended > purse_price or entry.funds.parked_credits:
            self._balance.fund(entry, purse_ended - purse_price)
