"""Decides when each of a job's model calls may start, and how much it reserves.

A call that does not fit goes out as one of the `trials`, or waits while calls in flight may release
funds for it, whichever job made them. Only then is its output limit lowered to what is left. A
budget's calls start in order of arrival; `shared_limits` orders those of different jobs. A call
that must first wait for a rate limit is handed to `scheduling`, and comes back on its turn. So
does one that `held_conversations` keeps until other conversations have finished.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple, replace

from maxwell.gateway.engine.funds.budget import Purse, Reservation
from maxwell.gateway.engine.funds.call_approvals import ask_for
from maxwell.gateway.engine.funds.concurrent_shares import (
    COST,
    ENERGY,
    Concurrency,
    fits,
    scaled_down,
)
from maxwell.gateway.engine.funds.held_conversations import HeldConversations
from maxwell.gateway.engine.funds.shared_limits import Ticket
from maxwell.gateway.engine.funds.trials import Pool, Trial, Trials, Waste
from maxwell.gateway.shared.billing_ipc import Reserve
from maxwell.gateway.shared.rate_limit_ipc import Clearance
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.gateway.engine.funds.budget import Balance
    from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
    from maxwell.gateway.engine.funds.call_approvals import Approvals
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.funds.shared_limits import LimitMember, LimitRoom, SharedLimit
    from maxwell.gateway.engine.scheduling.job_calls import JobCalls
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.util.clock import Clock

_NO_FUNDS: Final = Clearance(retry_after_ms=1_000, limit_text="the funds that other calls hold")


class InFlightCall(Struct, frozen=True):
    """The reservation and provisional record of an in-flight call."""

    number: int
    """ID of the budget that pays for the call; 0 is the run's root budget."""
    purse: Purse
    funds: Reservation
    call: CallRecord


class Decision(Struct, frozen=True):
    """The answer to a reservation request."""

    request: Reserve
    amount: Amount | None
    """The reserved amount, or None if the request is denied."""
    left: tuple[int | None, int | None]
    delay_ns: int
    clearance: Clearance | None = None


class _Wait(NamedTuple):
    limit: SharedLimit | None = None
    """The limit at which to queue; None if the call waits only for its own job's calls."""
    need: int = 0
    """The amount that the call needs of that limit."""
    shortage: Shortage | None = None
    """The rate limit for which it waits instead."""
    is_remote: bool = False
    """Whether it waits for the answer of a payer on another node."""


class _BudgetCalls:
    """The running totals of one budget's calls."""

    __slots__ = ("concurrency", "conversations", "held", "in_flight", "purse", "waiting", "waste")

    def __init__(self, purse: Purse, conversations: HeldConversations) -> None:
        self.purse: Final = purse
        self.conversations: Final = conversations
        self.concurrency: Final = Concurrency()
        self.waste: Final = Waste(), Waste()
        self.held = NOTHING
        self.in_flight = self.waiting = 0


class CallAdmission:
    """One job's calls that are waiting or in flight.

    Args:
        purses: the job's open budgets by ID.
        owner: holds calls back, and names the limits that the job shares with others.
        clock: times the waits.

    Attributes:
        in_flight: the reserved calls, by request ID.
        waiting: the requests that have no answer yet, oldest first, except for `postponed`.
        postponed: the requests that wait for other conversations to finish.
        needs_retry: whether a call waits outside the queue of a shared limit.
        turns: the calls' places at rate limits, if the owner schedules them.
        approvals: the requests to the job's payer, if that is on another node.
    """

    def __init__(self, purses: Mapping[int, Purse], owner: PurseOwner, clock: Clock) -> None:
        self._purses = purses
        self._root = purses[0]
        self._owner = owner
        self._clock = clock
        self.in_flight: Final[dict[int, InFlightCall]] = {}
        self.waiting: Final[dict[int, Reserve]] = {}
        self.postponed: Final[dict[int, Reserve]] = {}
        self._postponing: dict[int, HeldConversations] = {}
        self.needs_retry = False
        self.trials: Final = Trials()
        self.turns: JobCalls | None = None
        self.approvals: Approvals | None = None
        self._external = NOTHING, 0
        self._since_ns: dict[int, int] = {}
        self._stalled: set[int] = set()
        """The budgets with a request that waits for funds or for the owner."""
        self._queued: dict[int, tuple[SharedLimit, Ticket]] = {}
        self._budgets: dict[int, _BudgetCalls] = {}
        """By ID, the open budgets that have had a call, and closed ones that still have one."""
        self._root_held = [0, 0]
        """The energy and dollars that calls in flight hold, outside sub-budgets' own limits."""

    @property
    def is_waiting(self) -> bool:
        """Whether `decide` has requests to answer."""
        return bool(self.waiting or self.postponed)

    def add(self, request: Reserve) -> None:
        """Queues a request, for `decide`."""
        self.waiting[request.id] = request
        if request.purse in self._purses and request.purse not in self._budgets:
            funds = partial(self._conversation_funds, request.purse)
            conversations = HeldConversations(funds, self._clock.monotonic_ns)
            self._budgets[request.purse] = _BudgetCalls(self._purses[request.purse], conversations)
        if (budget := self._budgets.get(request.purse)) is not None:
            budget.waiting += 1
            budget.conversations.add(request)
        self._publish_totals()

    def resume(self, request: Reserve) -> bool:
        """Queues a request whose turn has come, and returns whether `decide` may grant it."""
        self.add(request)
        if self.turns is not None and request.purse in self._stalled:
            self.turns.forfeit(request)  # Saved turns would later crowd out every bidder.
        return request.purse not in self._stalled

    def decide(self, job: int) -> Iterator[Decision]:
        """Answers the requests that need not wait. `job` is the job's number in the gateway."""
        blocked: set[int] = set()
        self._stalled.clear()
        if self._postponing:
            self._release_postponed()
        self.needs_retry = bool(self.postponed)
        now_ns = self._clock.monotonic_ns()
        for request in list(self.waiting.values()):
            ticket = Ticket(self._since_ns.get(request.id, now_ns), job, request.id)
            purse, may_wait = self._purses.get(request.purse), request.mode != "immediate"
            outcome: Reservation | _Wait | None = None
            if self._owner.hold_if_needed(request):
                # Other requests are repeated with a tighter bound.
                outcome, may_wait = _Wait(), request.mode == "final"
                self.needs_retry |= may_wait
                self._give_back(request)
            elif request.purse in blocked:
                outcome = _Wait()
            elif purse is not None and not self._budgets[request.purse].conversations.admits(
                request
            ):
                if request.mode == "final":  # Other requests are repeated with a tighter bound.
                    self._postpone(request, ticket.since_ns)
                    continue
            elif purse is not None:
                outcome = self._reserve(request, ticket, now_ns)
                if isinstance(outcome, _Wait) and outcome.shortage is not None:
                    assert self.turns is not None
                    self._since_ns[request.id] = ticket.since_ns
                    self._remove(request)
                    self.turns.hold(request, outcome.shortage, now_ns)
                    continue
                if isinstance(outcome, _Wait) and outcome.is_remote:
                    self._since_ns[request.id] = ticket.since_ns
                    continue
                if isinstance(outcome, _Wait) and may_wait:
                    blocked.add(request.purse)
                    self.needs_retry |= outcome.limit is None
            if isinstance(outcome, _Wait) and may_wait:
                self._since_ns[request.id] = ticket.since_ns
                self._stalled.add(request.purse)
                self._move(ticket, outcome)
                continue
            was_cut_off = self.approvals is not None and request.id in self.approvals.cut_off
            amount, (clearance, excused_ns) = None, self._end_approval(request.id)
            if purse is not None and outcome is not None and not isinstance(outcome, _Wait):
                amount = outcome.amount
                self.in_flight[request.id] = InFlightCall(
                    request.purse, purse, outcome, request.call
                )
                self._count(request.purse, amount, 1)
                if self.turns is not None and clearance is None:
                    clearance = self.turns.on_reserved(request, now_ns)
                if was_cut_off:
                    clearance = replace(clearance or Clearance(), delayed_by="account")
            elif clearance is not None:
                self._return_turn(request)
            elif self.turns is not None:
                self.turns.on_denied(request, now_ns)
            if amount is None:
                self._end(request.purse, request.id, is_refused=request.mode == "final")
            self._remove(request)
            self._since_ns.pop(request.id, None)
            delay_ns = now_ns - ticket.since_ns - excused_ns
            yield Decision(request, amount, available(purse), delay_ns, clearance)

    def take_overdue(self) -> Iterator[Decision]:
        """Denies the requests that may not wait for a rate limit any longer."""
        while self.turns is not None and self.turns.overdue:
            request, clearance = self.turns.overdue.pop(0)
            delay_ns = self._clock.monotonic_ns() - self._since_ns.pop(request.id)
            self._end_approval(request.id)
            self._end(request.purse, request.id)
            yield Decision(request, None, (None, None), delay_ns, clearance)

    def withdraw(self, number: int, *, is_final: bool) -> Decision | None:
        """Ends a request's wait for a rate limit. If `is_final`, denies one that lacks funds."""
        request = self.waiting.get(number) or self.postponed.get(number)
        now_ns = self._clock.monotonic_ns()
        if request is None or not is_final or self._owner.hold_if_needed(request):
            if self.turns is not None:
                self.turns.withdraw(number, now_ns, request)
            return None
        delay_ns = now_ns - self._since_ns.get(number, now_ns)
        self.cancel(request)
        if self.turns is not None:
            self.turns.on_denied(request, now_ns)
        if not self.waiting:
            self._stalled.clear()
            self.needs_retry = bool(self.postponed)
        return Decision(request, None, (None, None), delay_ns, _NO_FUNDS)

    def extend(self, number: int, most: Amount, least: Amount) -> Amount | None:
        """Adds to the reservation of a call in flight without waiting; see `Purse.extend`."""
        call = self.in_flight[number]
        added = call.purse.extend(call.funds, most, least=least)
        if added is not None:
            self._count(call.number, added, 0)
            for member in self._owner.shared_limits:
                member.limit.on_extended((self, number), astuple(added)[member.limit.dimension])
            self._publish_totals()
        return added

    def settle(self, number: int, record: CallRecord) -> Amount:
        """Ends a call in flight, and returns the overrun; see `Purse.pay`."""
        call = self.in_flight.pop(number)
        overrun = call.purse.pay(call.funds, record.used)
        self._count(call.number, NOTHING - call.funds.amount, -1)
        self._end(call.number, number, record)
        self.forget_if_closed(call.number)
        now_ns = self._clock.monotonic_ns()
        self.trials.on_settled(number, record, now_ns)
        for member in self._owner.shared_limits:
            member.limit.on_settled((self, number), now_ns)
        self._publish_totals()
        return overrun

    def from_payer(self, purse: Purse, amount: Amount) -> Amount:
        """Returns the part of an amount that no sub-budget has reserved in advance."""
        units = enumerate(astuple(amount))
        return Amount(
            *(n if self._draws_on_root(purse, dimension) else 0 for dimension, n in units)
        )

    def is_overdrawn(self, number: int) -> bool:
        """Returns whether a reserved call draws on a shared dollar limit that is now exceeded."""
        for member in self._owner.shared_limits:
            if member.limit.dimension == COST and (room := member.room()) and room.free < 0:
                call = self.in_flight.get(number)
                return bool(call and self.from_payer(call.purse, call.funds.amount).cost_microusd)
        return False

    def set_external(self, held: Amount, count: int) -> None:
        """Replaces the totals of the job's calls that are in flight on another node."""
        change, self._external = held - self._external[0], (held, count)
        self._root_held = [a + b for a, b in zip(self._root_held, astuple(change), strict=True)]
        self._publish_totals()

    def cancel(self, request: Reserve) -> None:
        """Forgets a request that is `waiting` or `postponed`."""
        self._end(request.purse, request.id)
        if self.postponed.pop(request.id, None) is None:
            self._remove(request)
        self._since_ns.pop(request.id, None)
        self._give_back(request)

    def drop_waiting(self) -> None:
        """Forgets the requests that have no answer."""
        for request in [*self.waiting.values(), *self.postponed.values()]:
            self.cancel(request)
        for number in self._since_ns:
            for purse in self._budgets:
                self._end(purse, number)
            self._end_approval(number)
        if self.turns is not None:
            self.turns.drop_waiting()
        self._since_ns.clear()
        self._stalled.clear()
        self.needs_retry = False

    def forget_if_closed(self, number: int) -> None:
        """Drops the totals of a closed sub-budget, unless it still has calls."""
        budget = None if number in self._purses else self._budgets.get(number)
        if budget is not None and not (budget.in_flight or budget.waiting):
            del self._budgets[number]

    def _end_approval(self, number: int) -> tuple[Clearance | None, int]:
        return (None, 0) if self.approvals is None else self.approvals.forget(number)

    def _give_back(self, request: Reserve) -> None:
        """Releases what a request has obtained from its payer and its rate limit."""
        if self._end_approval(request.id)[0] is not None:
            self._return_turn(request)

    def _return_turn(self, request: Reserve) -> None:
        """Ends a call that has taken its turn at a rate limit, but is not sent."""
        assert self.turns is not None
        unsent = replace(request.call, failed=True, is_deferred=request.mode != "final")
        self.turns.on_settled(request.id, unsent, None, self._clock.monotonic_ns())

    # Conversations.

    def _postpone(self, request: Reserve, since_ns: int) -> None:
        self._remove(request)
        self._give_back(request)
        if self.turns is not None:
            self.turns.on_denied(request, self._clock.monotonic_ns())  # It bids again later.
        self.postponed[request.id], self._since_ns[request.id] = request, since_ns
        self._postponing[request.purse] = self._budgets[request.purse].conversations
        self.needs_retry = True

    def _release_postponed(self) -> None:
        for number, conversations in list(self._postponing.items()):
            for request in conversations.release():
                if self.postponed.pop(request.id, None) is not None:
                    self.add(request)
            if not conversations.has_calls:
                del self._postponing[number]

    def _end(
        self, purse: int, number: int, call: CallRecord | None = None, *, is_refused: bool = False
    ) -> None:
        if (budget := self._budgets.get(purse)) is not None:
            budget.conversations.end(number, call, is_refused=is_refused)

    def _conversation_funds(self, number: int) -> Funds:
        """Returns a budget's unspent funds. Jobs split a shared limit by their conversations."""
        if (purse := self._purses.get(number)) is None:
            return None, None
        count = self._budgets[number].conversations.order.open_count
        shares: list[int | None] = [None, None]
        for member in self._owner.shared_limits:
            limit = member.limit
            is_shared = limit.jobs > 1 and self._draws_on_root(purse, limit.dimension)
            if is_shared and (room := member.room()) is not None:
                everyone = max(1, count + member.conversations_elsewhere)
                share = (room.free + limit.held) * count // everyone + room.private
                _lower(shares, limit.dimension, max(0, share))
        for dimension, free in enumerate(available(purse)):
            own = free if shares[dimension] is None else self._owner.own_room()[dimension]
            if own is not None:
                _lower(shares, dimension, max(0, own + self._held_by_job(purse, dimension)))
        return shares

    # Running totals.

    def _remove(self, request: Reserve) -> None:
        del self.waiting[request.id]
        self._dequeue(request.id)
        if (budget := self._budgets.get(request.purse)) is not None:
            budget.waiting -= 1
            self.forget_if_closed(request.purse)
        self._publish_totals()

    def _move(self, ticket: Ticket, wait: _Wait) -> None:
        """Moves a request to the queue of a shared limit, or out of any."""
        if self._queued.get(ticket.request) != (wait.limit, ticket):
            self._dequeue(ticket.request)
        if wait.limit is not None:
            self._queued[ticket.request] = wait.limit, ticket
            wait.limit.enqueue(ticket, wait.need)

    def _dequeue(self, request_id: int) -> None:
        if (place := self._queued.pop(request_id, None)) is not None:
            place[0].dequeue(place[1])

    def _count(self, number: int, amount: Amount, calls: int) -> None:
        budget = self._budgets[number]
        budget.held += amount
        budget.in_flight += calls
        if budget.purse is not self._root:
            amount = self.from_payer(budget.purse, amount)
        self._root_held[ENERGY] += amount.energy_uj
        self._root_held[COST] += amount.cost_microusd

    def _publish_totals(self) -> None:
        in_flight = len(self.in_flight) + self._external[1]
        calls = in_flight + len(self.waiting)
        root = self._budgets.get(0)
        for member in self._owner.shared_limits:
            member.set_conversations(root.conversations.order.open_count if root else 0)
            member.update(self._root_held[member.limit.dimension], in_flight, calls)

    def _draws_on_root(self, purse: Purse, dimension: int) -> bool:
        return purse is self._root or _source(purse, dimension) is _source(self._root, dimension)

    # Policy.

    def _reserve(self, request: Reserve, ticket: Ticket, now_ns: int) -> Reservation | _Wait | None:
        """Reserves funds for a call, or says where it waits. Returns None to deny it."""
        budget = self._budgets[request.purse]
        purse, most = budget.purse, astuple(request.most)
        limits = [
            (member, room)
            for member in self._owner.shared_limits
            if most[dimension := member.limit.dimension]
            and self._draws_on_root(purse, dimension)
            and (room := member.room()) is not None
        ]
        budget.concurrency.observe(budget.in_flight + budget.waiting)
        for member, _ in limits:
            member.limit.concurrency.observe(member.limit.calls)
        trial = self._plan_trial(request, limits)
        if trial is not None and request.mode != "final":
            return None  # The call's next offer has a tighter bound.
        if trial is not None and not self.trials.is_covered(request, trial, now_ns):
            trial = None
        amount = request.most if trial is None else trial.amount
        if self.approvals is not None:
            if not isinstance(approved := self._approved(request, trial, now_ns), Amount):
                return approved
            amount, trial = approved, self.approvals.trials.get(request.id)
        if shortage := self._shortage(request, now_ns):
            # If offers were denied after their turns, the limit would go to the order of arrival.
            is_futile = request.mode == "immediate" and not fits(request.least, available(purse))
            return None if is_futile else _Wait(shortage=shortage)
        is_contended = limits and any(
            member.limit.may_delay(ticket, now_ns) for member, _ in limits
        )
        funds = None if is_contended else purse.reserve(amount)
        if funds is None:
            if (wait := self._wait(request, amount, limits, ticket, now_ns)) is not None:
                return wait
            if not fits(request.least, astuple(amount)):
                return None  # A remote payer has made a trial of an offer that has a successor.
            funds = purse.reserve(amount) or purse.reserve(
                _fitted(amount, request.least, purse), least=request.least
            )
        if funds is not None:
            budget.concurrency.on_reserved()
            if trial is not None and funds.amount == trial.amount:
                self.trials.on_reserved(request.id, trial)
            for member, room in limits:
                units = astuple(funds.amount)[member.limit.dimension]
                member.limit.on_reserved((self, request.id), ticket, units, room)
        return funds

    def _plan_trial(
        self, request: Reserve, limits: list[tuple[LimitMember, LimitRoom]]
    ) -> Trial | None:
        budget = self._budgets[request.purse]
        has_siblings = len(self.in_flight) + len(self.waiting) > 1
        if not ((request.trial or request.enough) and (limits or has_siblings)):
            return None
        own, pools = list(self._own_funds(budget.purse)), list[Pool]()
        for member, room in limits:
            if (limit := member.limit).jobs > 1 or limit.calls > 1:
                expected = limit.concurrency.expected(limit.in_flight)
                pools.append(Pool(limit.dimension, sum(room), limit.held, expected, limit.waste))
        for dimension, free in enumerate(available(budget.purse)):
            if self.approvals or any(one.limit.dimension == dimension for one, _ in limits):
                free = own[dimension]
            if free is not None:
                held = self._held_by_job(budget.purse, dimension)
                own[dimension] = free + held
                if has_siblings:
                    expected = budget.concurrency.expected(budget.in_flight)
                    pools.append(Pool(dimension, free, held, expected, budget.waste[dimension]))
        return self.trials.plan(request, scaled_down(request.most, request.least, own), pools)

    def _own_funds(self, purse: Purse) -> Funds:
        """Returns what a call could reserve if its job shared no limit."""
        return [
            room if self._draws_on_root(purse, dimension) else available(purse)[dimension]
            for dimension, room in enumerate(self._owner.own_room())
        ]

    def _shortage(self, request: Reserve, now_ns: int) -> Shortage | None:
        if self.turns is None or (
            self.approvals is not None and request.id in self.approvals.turns
        ):
            return None
        return self.turns.shortage(request, now_ns)

    def _approved(
        self, request: Reserve, trial: Trial | None, now_ns: int
    ) -> Amount | _Wait | None:
        """Returns the reservation that the payer has approved, and asks it if necessary."""
        approvals, purse = self.approvals, self._purses[request.purse]
        assert approvals is not None
        if request.id in approvals.answers:
            approved, offered = approvals.take(request.id, now_ns), approvals.trials.get(request.id)
            whole = self.from_payer(purse, request.most)
            is_trial = offered is not None and approved == self.from_payer(purse, offered.amount)
            if offered is not None and is_trial and (offered.pools or approved != whole):
                return offered.amount
            return approved and approved + request.most - whole
        if request.id in approvals.asked:
            return _Wait(is_remote=True)
        own, amount = self._own_funds(purse), request.most if trial is None else trial.amount
        if not fits(amount, own) and self.in_flight:
            return _Wait()
        if not fits(request.least, own) and request.mode != "final":
            return None  # The final offer is sent, so that its refusal can name the payer's limits.
        if self.turns is not None and request.id in approvals.vetted - approvals.turns.keys():
            if shortage := self.turns.shortage(request, now_ns):
                return _Wait(shortage=shortage)
            approvals.turns[request.id] = self.turns.on_reserved(request, now_ns)
        most = self.from_payer(purse, scaled_down(amount, request.least, own))
        may_wait = request.mode != "immediate" or request.id in approvals.vetted
        enough = self.trials.amount(request) if trial is None else None  # The payer may choose it.
        approvals.trials[request.id] = trial or (enough and Trial(enough, []))
        if approvals.is_leased(most):
            approvals.answers[request.id] = most
            return self._approved(request, trial, now_ns)
        approvals.ask(ask_for(request, most, enough, may_wait=may_wait), now_ns)
        return _Wait(is_remote=True)

    def _wait(
        self,
        request: Reserve,
        amount: Amount,
        limits: list[tuple[LimitMember, LimitRoom]],
        ticket: Ticket,
        now_ns: int,
    ) -> _Wait | None:
        """Returns where a call waits for `amount`, or None if it has nothing to wait for."""
        purse = self._purses[request.purse]
        free = available(purse)
        # The funds available to the call if the other jobs had no calls in flight.
        alone = list(free)
        if limits:
            own = self._owner.own_room()
            for member, _ in limits:
                alone[member.limit.dimension] = own[member.limit.dimension]
            for member, room in limits:
                units = room.free + room.private + member.held_elsewhere
                _lower(alone, member.limit.dimension, units)
        held = [self._held_by_job(purse, dimension) for dimension in (ENERGY, COST)]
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
                return _Wait(member.limit, need)
        for member, room, need in needs:
            if member.held_elsewhere and wanted[member.limit.dimension] > room.free + room.private:
                return _Wait(member.limit, need)
        return _Wait() if any(held) and not fits(amount, free) else None

    def _held_by_job(self, purse: Purse, dimension: int) -> int:
        """Returns what the job's calls in flight hold of the funds on which `purse` draws."""
        if self._draws_on_root(purse, dimension):
            return self._root_held[dimension]
        source = _source(purse, dimension)
        return sum(
            astuple(budget.held)[dimension]
            for budget in self._budgets.values()
            if _source(budget.purse, dimension) is source
        )


def available(purse: Purse | None) -> tuple[int | None, int | None]:
    """Returns the energy and dollars that a call may reserve; none if its budget is closed."""
    return (0, 0) if purse is None else (purse.energy.room, purse.cost.room)


def _lower(funds: list[int | None], dimension: int, units: int) -> None:
    current = funds[dimension]
    funds[dimension] = units if current is None else min(current, units)


def _source(purse: Purse, dimension: int) -> object:
    balance: Balance = purse.cost if dimension == COST else purse.energy
    return balance.source


def _fitted(most: Amount, least: Amount, purse: Purse) -> Amount:
    """Scales a reservation's energy and dollars by the same factor to fit available funds."""
    energy_uj, cost_microusd = available(purse)
    # Leave 1 % of the energy so that the program can process the response.
    funds = energy_uj and energy_uj * 99 // 100, cost_microusd
    # The slack makes up for rounding in both bounds.
    return scaled_down(most, least, funds, slack=2)
