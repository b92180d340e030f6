"""Reads a call's limits for the `gates`, joins the queues that they ask for, and reserves funds.

The gates are pure, so they `Ask` for each fact that they lack, and `_answer` supplies it. If a
job's limit leaves 5 USD and its batch's total 2 USD, its `own` funds are 5, and 2 are `free`.

Terms:
    offer   one request for a call's funds, from `least` to `most`. An optional one asks for more
            than the call needs, and must delay no other call.
    share   a limit that other jobs draw on too. `own` funds are those under the job's limits alone.
    pool    funds that the call competes for, with other jobs or with its job's other calls
    trial   a call with a low output maximum, which is sent again if its reply is cut
    payer   the node that holds the job's account, if that is another
    soft    a limit that only stops new calls. An offer then has a `forecast` of its cost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from maxwell.gateway.engine.funds.call_approvals import Approval
from maxwell.gateway.engine.funds.call_totals import available
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY, fits, scaled_down
from maxwell.gateway.engine.funds.gate_records import Ask, FundsSnapshot, Grant, Share
from maxwell.gateway.engine.funds.gates import admit, soft_total_wait
from maxwell.gateway.engine.funds.trials import Pool, Trial, Trials
from maxwell.gateway.engine.scheduling.queued_call import patience_ms_of
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.engine.call_state import Call, CallTable
    from maxwell.gateway.engine.funds.budget import Purse, Reservation
    from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
    from maxwell.gateway.engine.funds.call_approvals import Approvals
    from maxwell.gateway.engine.funds.call_totals import BudgetCalls, CallTotals
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.funds.gate_records import PayerState, Snapshot, Wait
    from maxwell.gateway.engine.funds.shared_limits import Ticket
    from maxwell.gateway.engine.scheduling.job_calls import JobCalls
    from maxwell.gateway.shared.billing_ipc import Denial, Reserve
    from maxwell.records.model_bill import CallRecord


class CallFunding:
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

    def reserve(
        self, call: Call, snapshot: Snapshot, ticket: Ticket, now_ns: int
    ) -> Reservation | Wait | Denial:
        """Takes a call through the gates, and reserves what they grant."""
        request = call.request
        verdict = admit(request, snapshot)
        while isinstance(verdict, Ask):  # No topic is asked for twice.
            snapshot = self._answer(verdict, call, snapshot, ticket, now_ns)
            verdict = admit(request, snapshot, verdict)
        if not isinstance(verdict, Grant):
            return verdict
        budget = self._totals.budgets[request.purse]
        funds = budget.purse.hold(verdict.amount)
        budget.concurrency.on_reserved()
        if verdict.trial is not None and funds.amount == verdict.trial.amount:
            self.trials.on_reserved(call, verdict.trial)
        for share in snapshot.funds.shares:
            units = astuple(funds.amount)[share.limit.dimension]
            share.limit.on_reserved(call, ticket, units, share.room)
        if request.forecast is not None:
            budget.purse.soften(funds, snapshot.funds.expected_microusd)
        return funds

    def _answer(
        self, ask: Ask, call: Call, snapshot: Snapshot, ticket: Ticket, now_ns: int
    ) -> Snapshot:
        budget = self._totals.budgets[call.request.purse]
        match ask.topic:
            case "runaway":
                return replace(snapshot, is_runaway=self._owner.holds_runaway(call, now_ns))
            case "conversations":
                return replace(snapshot, is_chosen=budget.conversations.admits(call.request))
            case "funds":
                funds = self._read_funds(call, budget, ticket, now_ns)
                return replace(snapshot, funds=funds, payer=self._payer_state(call, now_ns))
            case "payer":
                answer = self._ask_payer(call, ask.grant, snapshot.funds, now_ns)
                # The lease, or the premium for a turn, may have changed the funds.
                free, own = available(budget.purse), self._totals.own_funds(budget.purse)
                funds = replace(snapshot.funds, free=free, own=own)
                return replace(snapshot, funds=funds, payer=answer)
            case "turn":
                has_turn = call.approval is not None and call.approval.turn is not None
                if self.turns is None or has_turn:
                    return replace(snapshot, shortage=None)
                return replace(snapshot, shortage=self.turns.shortage(call, now_ns))
            case "queues":
                for index, share in enumerate(snapshot.funds.shares):
                    if not share.limit.admits(ticket, ask.needs[index], share.room.free, now_ns):
                        return replace(snapshot, outranked_at=index)
                return replace(snapshot, outranked_at=None)

    def on_settled(self, call: Call, record: CallRecord, now_ns: int) -> None:
        self.trials.on_settled(call, record, now_ns)
        if (forecast := call.request.forecast) is not None:
            self.trials.history.of(call.request.call).costs.add(record, forecast)
            if self._first_soft_reply_ns is None and not record.failed:
                self._first_soft_reply_ns = now_ns

    def queued_since_ns(self, request: Reserve, now_ns: int) -> int:
        """Returns the time by which a new call is ranked in the queues of shared limits.

        That is now, unless a soft dollar limit is running out. It is then the time of the job's
        first reply, so that older jobs go first and can finish.
        """
        if self._first_soft_reply_ns is None or request.forecast is None:
            return now_ns
        budget = self._totals.budgets.get(request.purse)
        shares = () if budget is None else self._shares(request, budget.purse)
        has_queue = any(one.limit.dimension == COST and one.has_queue for one in shares)
        is_scarce = has_queue or soft_total_wait(shares, self._expected_microusd(request))
        return self._first_soft_reply_ns if is_scarce else now_ns

    # The funds on this node.

    def _read_funds(
        self, call: Call, budget: BudgetCalls, ticket: Ticket, now_ns: int
    ) -> FundsSnapshot:
        request, purse, table = call.request, budget.purse, self._table
        shares, is_contended = self._shares(request, purse), False
        budget.concurrency.observe(budget.in_flight + budget.waiting)
        for share in shares:
            share.limit.concurrency.observe(share.limit.calls)
            is_contended |= share.limit.may_delay(ticket, now_ns)
        own = free = available(purse)
        is_overrun, may_be_trial = purse.is_blocked, request.trial or request.enough
        may_wait = is_contended or is_overrun or not fits(request.most, free)
        if self.approvals or (shares and (may_wait or may_be_trial or request.is_optional)):
            own = self._totals.own_funds(purse)  # In other cases, `free` gives the same verdict.
        funds = FundsSnapshot(
            free,
            own,
            (self._totals.held_by_job(purse, ENERGY), self._totals.held_by_job(purse, COST)),
            shares,
            is_overrun=is_overrun,
            is_contended=is_contended,
            has_calls_in_flight=bool(table.in_flight),
            expected_microusd=self._expected_microusd(request),
            has_soft_reply=self._first_soft_reply_ns is not None,
        )
        if request.is_optional:
            funds = replace(funds, pools=self._pools_to_spare(call, budget, funds))
        has_siblings = len(table.in_flight) + len(table.waiting) > 1
        if may_be_trial and (shares or has_siblings):
            pools, alone = self._pools(budget, funds, has_siblings=has_siblings)
            whole = scaled_down(request.most, request.least, alone)
            if pools and (trial := self.trials.plan(request, whole, pools)):
                covers_trial = self.trials.is_covered(request, trial, now_ns)
                funds = replace(funds, trial=trial, covers_trial=covers_trial)
        return funds

    def _expected_microusd(self, request: Reserve) -> int:
        if request.forecast is None:
            return 0
        return self.trials.history.of(request.call).costs.expected_microusd(request.forecast)

    def _shares(self, request: Reserve, purse: Purse) -> tuple[Share, ...]:
        most = astuple(request.most)
        shares: list[Share] = []
        for member in self._owner.shared_limits:
            limit = member.limit
            is_drawn = most[limit.dimension] and self._totals.draws_on_root(purse, limit.dimension)
            if is_drawn and (room := member.room()) is not None:
                elsewhere, has_queue = member.held_elsewhere, bool(limit.queue)
                shares.append(Share(limit, room, limit.held, elsewhere, limit.in_flight, has_queue))
        return tuple(shares)

    def _pools_to_spare(
        self, call: Call, budget: BudgetCalls, funds: FundsSnapshot
    ) -> tuple[Pool, ...]:
        """Returns an optional offer's pools, which also expect the job's waiting calls."""
        others = len(self._table.waiting) - 1
        if call.place is None:
            # It must not wait for a turn if the calls ahead of it will have taken the funds.
            others += len(self._table.rate_limited)
        pools, _ = self._pools(budget, funds, has_siblings=bool(others or self._table.in_flight))
        return tuple(
            pool._replace(expected=max(pool.expected, others))
            if self._totals.draws_on_root(budget.purse, pool.dimension)
            else pool
            for pool in pools
        )

    def _pools(
        self, budget: BudgetCalls, funds: FundsSnapshot, *, has_siblings: bool
    ) -> tuple[list[Pool], Funds]:
        """Returns the funds that a call shares, and what its job's own limits allow a lone call.

        A share is a pool if it has several jobs or calls. The job's own funds are one if the call
        `has_siblings`, which are other calls of its job.
        """
        alone = list(funds.own)  # Like all `Funds`, these two have energy and then dollars.
        unshared = list(funds.own if self.approvals else funds.free)
        pools: list[Pool] = []
        for share in funds.shares:
            limit = share.limit
            unshared[limit.dimension] = funds.own[limit.dimension]
            if limit.jobs > 1 or limit.calls > 1:
                free, expected = sum(share.room), limit.concurrency.expected(limit.in_flight)
                pools.append(Pool(limit.dimension, free, limit.held, expected, limit.waste))
        for dimension, free in enumerate(unshared):
            if free is not None:
                held = funds.held[dimension]
                alone[dimension] = free + held
                if has_siblings:
                    expected = budget.concurrency.expected(budget.in_flight)
                    pools.append(Pool(dimension, free, held, expected, budget.waste[dimension]))
        return pools, alone

    # A payer on another node.

    def _payer_state(self, call: Call, now_ns: int) -> PayerState | None:
        if self.approvals is None:
            return None
        if call.approval is not None and call.approval.state != "unasked":
            return "asked"
        if call.request.is_optional and now_ns < self.approvals.crowded_until_ns:
            return "crowded"
        return "ask_again" if call.approval and call.approval.is_repeated else "unasked"

    def _ask_payer(
        self, call: Call, grant: Grant, funds: FundsSnapshot, now_ns: int
    ) -> Grant | PayerState:
        """Returns the payer's answer, and asks for one if the call has not."""
        request, approvals = call.request, self.approvals
        assert approvals is not None
        purse = self._totals.budgets[request.purse].purse
        approval = call.approval = call.approval or Approval(request.id)
        if approval.state == "unasked":
            if self.turns is not None and approval.is_repeated and approval.turn is None:
                approval.turn = self.turns.on_reserved(call, now_ns)
            most = scaled_down(grant.amount, request.least, funds.own)
            most = self._totals.from_payer(purse, most)
            # The payer may choose a trial if this node has not.
            enough = self.trials.amount(request) if grant.trial is None else None
            approval.trial = grant.trial or (enough and Trial(enough, []))
            if request.forecast is not None:
                expected = Amount(0, funds.expected_microusd)
                approval.expected_microusd = self._totals.from_payer(purse, expected).cost_microusd
            approval.patience_ms = self._patience_ms(call)
            approvals.ask_for_call(approval, request, most, enough, now_ns)
        if approval.state == "unasked":  # `ask_for_call` has declined to send an optional offer.
            return "beyond_lease"
        if approval.state == "asked":
            return "deciding"
        is_denied = approval.state == "denied"
        approvals.use_answer(approval, now_ns)
        if is_denied:
            return "denied"
        return Grant(self._approved_amount(request, purse, approval), approval.trial)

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
            is_chosen_here = bool(trial.pools)  # A trial that is left to the payer has no pools.
            if is_chosen_here or approval.amount != whole:
                return trial.amount
        # A soft approval includes the expected cost, which need not fit.
        return approval.amount.at_most(whole) + request.most - whole
