"""Decides how much a model call reserves, or what it waits for.

A call that does not fit goes out as one of the `trials`, or waits while calls in flight may release
funds for it, whichever job made them. Only then is its output limit lowered to what is left.

Under a soft limit, a call asks for a single micro-dollar, and so waits only while a limit has none
free. Its reservation is then raised to its expected cost. Once a batch's soft total is running out,
fewer calls run at once and the oldest jobs go first, so that some of them finish.

An optional offer is larger than its call needs, so it is granted only if it delays no other call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.budget import Reservation
from maxwell.gateway.engine.funds.call_approvals import Approval
from maxwell.gateway.engine.funds.call_totals import available
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY, fits, lower, scaled_down
from maxwell.gateway.engine.funds.trials import Pool, Trial, Trials
from maxwell.gateway.engine.scheduling.queued_call import patience_ms_of
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.engine.call_state import Call, CallTable
    from maxwell.gateway.engine.funds.budget import Purse
    from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
    from maxwell.gateway.engine.funds.call_approvals import Approvals
    from maxwell.gateway.engine.funds.call_totals import BudgetCalls, CallTotals
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.funds.shared_limits import (
        LimitMember,
        LimitRoom,
        SharedLimit,
        Ticket,
    )
    from maxwell.gateway.engine.scheduling.job_calls import JobCalls
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.shared.billing_ipc import Denial, Reserve
    from maxwell.records.model_bill import CallRecord

    _Limits: TypeAlias = list[tuple[LimitMember, LimitRoom]]


class Wait(NamedTuple):
    """The reason why a call is neither granted nor denied yet."""

    cause: Literal["owner", "earlier_call", "conversations", "payer", "rate_limit", "funds"]
    limit: SharedLimit | None = None
    """The limit at which to queue for `funds`; None if only the job's own calls hold them."""
    need: int = 0
    """The amount that the call needs of that limit."""
    shortage: Shortage | None = None
    """The `rate_limit` that has no room."""


_FOR_OWN_CALLS: Final = Wait("funds")
_FOR_PAYER: Final = Wait("payer")
_SOFT_ROUNDS: Final = 2
"""A soft total is running out if it cannot pay this many times for the calls in flight."""


def denial(request: Reserve) -> Denial:
    """Returns the answer to an offer that the funds do not cover."""
    return "refused" if request.mode == "final" else "offer_again"


def unless_immediate(request: Reserve, wait: Wait) -> Wait | Denial:
    """Returns a wait for funds, or the denial of an offer that does not wait for them."""
    return "offer_again" if request.mode == "immediate" else wait


class FundingPolicy:
    """Reserves funds for one job's calls. It leaves their phases to `CallAdmission`.

    Attributes:
        turns: the calls' places at rate limits, if the owner schedules them.
        approvals: the requests to the job's payer, if that is on another node.
    """

    def __init__(self, table: CallTable, totals: CallTotals, owner: PurseOwner) -> None:
        self._table = table
        self._totals = totals
        self._owner = owner
        self.trials: Final = Trials()
        self.turns: JobCalls | None = None
        self.approvals: Approvals | None = None
        self._first_soft_reply_ns: int | None = None

    def reserve(self, call: Call, ticket: Ticket, now_ns: int) -> Reservation | Wait | Denial:
        """Chooses a call's amount, clears it with the payer and the rate limit, and reserves it."""
        request = call.request
        budget = self._totals.budgets[request.purse]
        limits = self._shared_limits(request, budget.purse)
        budget.concurrency.observe(budget.in_flight + budget.waiting)
        for member, _ in limits:
            member.limit.concurrency.observe(member.limit.calls)

        if request.forecast is not None and (wait := self._wait_for_soft_total(request, limits)):
            return unless_immediate(request, wait)
        if request.is_optional and not self._has_room_to_spare(call, budget, limits):
            return "offer_again"
        trial = self._plan_trial(request, budget, limits)
        if trial is not None and request.mode != "final":
            return "offer_again"  # The next offer has a tighter bound.
        if trial is not None and not self.trials.is_covered(request, trial, now_ns):
            trial = None
        amount = request.most if trial is None else trial.amount

        if self.approvals is not None:
            call.approval = call.approval or Approval(request.id)
            approved = self._seek_approval(call, budget.purse, trial, now_ns)
            if not isinstance(approved, Amount):
                return approved
            amount, trial = approved, call.approval.trial

        if shortage := self._shortage(call, now_ns):
            # If offers were denied after their turns, the limit would go to the order of arrival.
            if request.mode == "immediate" and not fits(request.least, available(budget.purse)):
                return "offer_again"
            if request.is_optional and self.approvals is not None:
                return "offer_again"  # It would have to use its turn before the payer decides.
            return Wait("rate_limit", shortage=shortage)

        funds = self._take_funds(request, amount, limits, ticket, now_ns)
        if isinstance(funds, Reservation):
            budget.concurrency.on_reserved()
            if trial is not None and funds.amount == trial.amount:
                self.trials.on_reserved(call, trial)
            for member, room in limits:
                units = astuple(funds.amount)[member.limit.dimension]
                member.limit.on_reserved(call, ticket, units, room)
            if request.forecast is not None:
                budget.purse.soften(funds, self._expected_microusd(request))
        return funds

    def on_settled(self, call: Call, record: CallRecord, now_ns: int) -> None:
        """Learns from a call that has ended."""
        self.trials.on_settled(call, record, now_ns)
        if (forecast := call.request.forecast) is not None:
            self.trials.history.of(call.request.call).costs.add(record, forecast)
            if self._first_soft_reply_ns is None and not record.failed:
                self._first_soft_reply_ns = now_ns

    def queued_since_ns(self, request: Reserve, now_ns: int) -> int:
        """Returns the time that ranks a new call. At a scarce soft total, it has its job's age."""
        if self._first_soft_reply_ns is None or request.forecast is None:
            return now_ns
        budget = self._totals.budgets.get(request.purse)
        limits = [] if budget is None else self._shared_limits(request, budget.purse)
        has_queue = any(one.limit.dimension == COST and one.limit.queue for one, _ in limits)
        is_scarce = has_queue or self._wait_for_soft_total(request, limits) is not None
        return self._first_soft_reply_ns if is_scarce else now_ns

    def _expected_microusd(self, request: Reserve) -> int:
        assert request.forecast is not None
        return self.trials.history.of(request.call).costs.expected_microusd(request.forecast)

    def _shared_limits(self, request: Reserve, purse: Purse) -> _Limits:
        """Returns the shared limits on which a call draws."""
        if not self._owner.shared_limits:
            return []
        most = astuple(request.most)
        return [
            (member, room)
            for member in self._owner.shared_limits
            if most[dimension := member.limit.dimension]
            and self._totals.draws_on_root(purse, dimension)
            and (room := member.room()) is not None
        ]

    def _shortage(self, call: Call, now_ns: int) -> Shortage | None:
        has_turn = call.approval is not None and call.approval.turn is not None
        if self.turns is None or has_turn:
            return None
        return self.turns.shortage(call, now_ns)

    # Sharing funds with other calls.

    def _wait_for_soft_total(self, request: Reserve, limits: _Limits) -> Wait | None:
        """Returns a wait for other jobs' calls if the batch's soft total is running out."""
        if self._first_soft_reply_ns is None:
            return None  # A first call may be a task's only one, or a judge's.
        for member, room in limits:
            limit = member.limit
            if limit.dimension != COST or not member.held_elsewhere:
                continue
            # Leases, and reservations from before the first reply, may be far too high.
            likely = min(limit.held, limit.in_flight * self._expected_microusd(request))
            if 0 < room.free + limit.held < _SOFT_ROUNDS * likely:
                return Wait("funds", limit, max(1, _SOFT_ROUNDS * likely - limit.held))
        return None

    def _has_room_to_spare(self, call: Call, budget: BudgetCalls, limits: _Limits) -> bool:
        """Returns whether an optional offer leaves room for the waiting and the expected calls."""
        whole = call.request.most
        # A remote payer decides on its own limits, of which this node may have an outdated view.
        funds = self._totals.own_funds(budget.purse) if self.approvals else available(budget.purse)
        if not fits(whole, funds):
            return False
        if any(member.limit.queue for member, _ in limits):
            return False
        others = len(self._table.waiting) - 1
        if call.place is None:
            # It must not wait for a turn if the calls ahead of it will have taken the funds.
            others += len(self._table.rate_limited)
        pools, _ = self._pools(budget, limits, has_siblings=bool(others or self._table.in_flight))
        for pool in pools:
            expected = pool.expected
            if self._totals.draws_on_root(budget.purse, pool.dimension):
                expected = max(expected, others)
            if pool._replace(expected=expected).is_crowded(whole):
                return False
        return True

    def _plan_trial(self, request: Reserve, budget: BudgetCalls, limits: _Limits) -> Trial | None:
        has_siblings = len(self._table.in_flight) + len(self._table.waiting) > 1
        if not ((request.trial or request.enough) and (limits or has_siblings)):
            return None
        pools, own = self._pools(budget, limits, has_siblings=has_siblings)
        return self.trials.plan(request, scaled_down(request.most, request.least, own), pools)

    def _pools(
        self, budget: BudgetCalls, limits: _Limits, *, has_siblings: bool
    ) -> tuple[list[Pool], Funds]:
        """Returns the funds that a call shares, and what its job's own limits allow a lone call."""
        own, pools = list(self._totals.own_funds(budget.purse)), list[Pool]()
        for member, room in limits:
            if (limit := member.limit).jobs > 1 or limit.calls > 1:
                expected = limit.concurrency.expected(limit.in_flight)
                pools.append(Pool(limit.dimension, sum(room), limit.held, expected, limit.waste))
        for dimension, free in enumerate(available(budget.purse)):
            if self.approvals or any(one.limit.dimension == dimension for one, _ in limits):
                free = own[dimension]
            if free is not None:
                held = self._totals.held_by_job(budget.purse, dimension)
                own[dimension] = free + held
                if has_siblings:
                    expected = budget.concurrency.expected(budget.in_flight)
                    pools.append(Pool(dimension, free, held, expected, budget.waste[dimension]))
        return pools, own

    # A payer on another node.

    def _seek_approval(
        self, call: Call, purse: Purse, trial: Trial | None, now_ns: int
    ) -> Amount | Wait | Denial:
        """Returns the reservation that the payer has approved, and asks it if necessary."""
        request, approval, approvals = call.request, call.approval, self.approvals
        assert approval is not None
        assert approvals is not None
        if approval.state == "unasked":
            if request.is_optional and now_ns < approvals.crowded_until_ns:
                return "offer_again"
            own = self._totals.own_funds(purse)
            amount = request.most if trial is None else trial.amount
            if not fits(amount, own) and self._table.in_flight:
                return unless_immediate(request, _FOR_OWN_CALLS)
            # The final offer is sent anyway, so that its refusal can name the payer's limits.
            if not fits(request.least, own) and request.mode != "final":
                return "offer_again"
            if self.turns is not None and approval.is_repeated and approval.turn is None:
                if shortage := self.turns.shortage(call, now_ns):
                    return Wait("rate_limit", shortage=shortage)
                approval.turn = self.turns.on_reserved(call, now_ns)
            most = self._totals.from_payer(purse, scaled_down(amount, request.least, own))
            # The payer may choose a trial if this node has not.
            enough = self.trials.amount(request) if trial is None else None
            approval.trial = trial or (enough and Trial(enough, []))
            if request.forecast is not None:
                expected = Amount(0, self._expected_microusd(request))
                approval.expected_microusd = self._totals.from_payer(purse, expected).cost_microusd
            approval.patience_ms = self._patience_ms(call)
            approvals.ask_for_call(approval, request, most, enough, now_ns)
        if approval.state == "unasked":
            return "offer_again"
        if approval.state == "asked":
            return _FOR_PAYER
        is_denied = approval.state == "denied"
        approvals.use_answer(approval, now_ns)
        return denial(request) if is_denied else self._approved_amount(request, purse, approval)

    def _patience_ms(self, call: Call) -> int:
        """Returns how long the payer may delay a call. It cannot watch a job's time limit."""
        demand = call.request.demand
        if demand is None or self.turns is None or call.place is not None:
            return 0
        bidder = self.turns.bidder
        may_wait = bidder.may_be_slowed and bidder.excused_ns is None
        return patience_ms_of(demand, bidder) if may_wait else 0

    def _approved_amount(self, request: Reserve, purse: Purse, approval: Approval) -> Amount:
        """Returns the payer's part of a reservation, plus the part that a sub-budget pays."""
        whole, trial = self._totals.from_payer(purse, request.most), approval.trial
        if trial is not None and approval.amount == self._totals.from_payer(purse, trial.amount):
            is_chosen_here = bool(trial.pools)
            if is_chosen_here or approval.amount != whole:
                return trial.amount
        # A soft approval includes the expected cost, which need not fit.
        return approval.amount.at_most(whole) + request.most - whole

    # The funds on this node.

    def _take_funds(
        self, request: Reserve, amount: Amount, limits: _Limits, ticket: Ticket, now_ns: int
    ) -> Reservation | Wait | Denial:
        """Reserves `amount`, or as much as is left if no wait would make room for it."""
        purse = self._totals.budgets[request.purse].purse
        is_contended = limits and any(
            member.limit.may_delay(ticket, now_ns) for member, _ in limits
        )
        if not is_contended and (funds := purse.reserve(amount)) is not None:
            return funds
        if (wait := self._wait(request, amount, limits, ticket, now_ns)) is not None:
            return unless_immediate(request, wait)
        if not fits(request.least, astuple(amount)):
            return denial(request)  # A remote payer has made a trial of an offer with a successor.
        funds = purse.reserve(amount) or purse.reserve(
            _fitted(amount, request.least, purse), least=request.least
        )
        return funds or denial(request)

    def _wait(
        self,
        request: Reserve,
        amount: Amount,
        limits: _Limits,
        ticket: Ticket,
        now_ns: int,
    ) -> Wait | None:
        """Returns where a call waits for `amount`, or None if it has nothing to wait for."""
        purse = self._totals.budgets[request.purse].purse
        free = available(purse)
        # The funds available to the call if the other jobs had no calls in flight.
        alone = list(free)
        if limits:
            own = self._owner.own_room()
            for member, _ in limits:
                alone[member.limit.dimension] = own[member.limit.dimension]
            for member, room in limits:
                units = room.free + room.private + member.held_elsewhere
                lower(alone, member.limit.dimension, units)
        held = [self._totals.held_by_job(purse, dimension) for dimension in (ENERGY, COST)]
        at_best = [None if a is None else max(0, a + b) for a, b in zip(alone, held, strict=True)]
        if not fits(request.least, at_best):
            return None
        wanted = astuple(scaled_down(amount, request.least, at_best))
        needs = [
            (member, room, max(0, wanted[member.limit.dimension] - room.private))
            for member, room in limits
        ]
        for member, room, need in needs:
            if not member.limit.admits(ticket, need, room.free, now_ns):
                return Wait("funds", member.limit, need)
        for member, room, need in needs:
            if member.held_elsewhere and wanted[member.limit.dimension] > room.free + room.private:
                return Wait("funds", member.limit, need)
        return _FOR_OWN_CALLS if any(held) and not fits(amount, free) else None


def _fitted(most: Amount, least: Amount, purse: Purse) -> Amount:
    """Scales a reservation's energy and dollars by the same factor to fit available funds."""
    energy_uj, cost_microusd = available(purse)
    # Leave 1 % of the energy so that the program can process the response.
    funds = energy_uj and energy_uj * 99 // 100, cost_microusd
    # The slack makes up for rounding in both bounds.
    return scaled_down(most, least, funds, slack=2)
