"""Takes each of a job's model calls through its phases; see `call_state`.

The `gates` decide on each call. One that must wait for a rate limit is handed to `scheduling`, and
comes back on its turn. So does one that `held_conversations` keeps until others have finished.
If the job's account is on another node, its payer, a call also needs an `approval` from there.

A `Call` is one offer: a request for funds from `least` to `most`. If it is denied, the worker may
make another, unless its mode was `final`. `funding.turns` is the job's part of `scheduling`, or
None. It must hear how each call ends, so that it can keep or free the call's place in the queue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from maxwell.gateway.engine.call_state import Call, CallTable, Phase
from maxwell.gateway.engine.funds.budget import Reservation
from maxwell.gateway.engine.funds.call_funding import CallFunding
from maxwell.gateway.engine.funds.call_totals import CallTotals, available
from maxwell.gateway.engine.funds.concurrent_shares import COST, fits
from maxwell.gateway.engine.funds.gate_records import Snapshot, Wait
from maxwell.gateway.engine.funds.shared_limits import Ticket
from maxwell.gateway.shared.billing_ipc import Outcome
from maxwell.gateway.shared.rate_limit_ipc import Clearance
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.gateway.engine.funds.budget import Purse
    from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
    from maxwell.gateway.engine.funds.call_approvals import Approvals
    from maxwell.gateway.engine.funds.held_conversations import HeldConversations
    from maxwell.gateway.shared.billing_ipc import Denial, Reserve
    from maxwell.gateway.shared.rate_limit_ipc import Answer
    from maxwell.records.model_bill import CallRecord
    from maxwell.util.clock import Clock

_NO_FUNDS: Final = Clearance(retry_after_ms=1_000, limit_text="the funds that other calls hold")
_NO_CLUSTER: Final = replace(
    _NO_FUNDS, delayed_by="account", limit_text="the cluster to confirm the call's funds"
)


class Decision(Struct, frozen=True):
    """The answer to a reservation request. A call that is `granted` has its `funds`."""

    call: Call
    outcome: Outcome
    delay_ns: int
    clearance: Clearance | None
    left: tuple[int | None, int | None] = (None, None)


class CallAdmission:
    """One job's calls that are waiting or in flight.

    A call enters with `add`, and is `WAITING`. `decide` then does one of four things:

    - It grants the call. `on_committed` marks it as sent, and `settle` ends it.
    - It denies the call, which ends it.
    - It leaves the call `WAITING` for funds, for the job's owner or for a payer on another node.
    - It sets the call aside as `POSTPONED` or `RATE_LIMITED`. A later `decide` or `resume` makes
      it `WAITING` again.

    `withdraw`, `take_overdue`, `cancel` and `drop` end a call that has no funds yet.

    Args:
        purses: the job's open budgets by ID.
        owner: holds calls back, and names the limits that the job shares with others.
        clock: times the waits.

    Attributes:
        waiting: an index of `table`, as are `postponed` and `in_flight`.
        needs_retry: whether a call waits outside the queue of a shared limit.
    """

    def __init__(self, purses: Mapping[int, Purse], owner: PurseOwner, clock: Clock) -> None:
        self._purses = purses
        self._owner = owner
        self._clock = clock
        self.table: Final = CallTable()
        self.totals: Final = CallTotals(self.table, purses, owner, clock)
        self.funding: Final = CallFunding(self.table, self.totals, owner)
        self.waiting: Final = self.table.waiting
        self.postponed: Final = self.table.postponed
        self.in_flight: Final = self.table.in_flight
        self.needs_retry = False
        self._postponing: dict[int, HeldConversations] = {}
        """The conversations of each budget that has a postponed call."""
        self._stalled: set[int] = set()
        """The budgets with a call that waits for funds or for the owner."""

    @property
    def is_waiting(self) -> bool:
        """Whether `decide` has requests to answer."""
        return bool(self.waiting or self.postponed)

    @property
    def awaits_export(self) -> bool:
        """Whether the latest reservations are waiting until the cluster has stored them."""
        return self._owner.cluster is not None and self._owner.cluster.awaits_export

    def set_payer(self, approvals: Approvals | None) -> None:
        """Has calls approved by a payer on another node, or by none. Waiting calls start over."""
        for call in self.table.undecided():
            self._give_back(call)
        self.funding.approvals = approvals

    def add(self, request: Reserve) -> None:
        call = Call(request)
        if request.expires_on_reply:  # The model's next reply may make this offer needless.
            call.replies_before = self._reply_count(call)
        self._enter_waiting(call)

    def resume(self, call: Call) -> bool:
        """Queues a call whose turn has come, and returns whether `decide` may grant it."""
        self._enter_waiting(call)
        is_stalled = call.request.purse in self._stalled
        if self.funding.turns is not None and is_stalled:
            self.funding.turns.forfeit(call)  # Saved turns would later crowd out every bidder.
        return not is_stalled

    # Decisions.

    def decide(self, job: int) -> Iterator[Decision]:
        """Answers the requests that need not wait. `job` is the job's number in the gateway."""
        blocked: set[int] = set()  # The budgets in which an earlier call waits for funds.
        self._stalled.clear()
        if self._postponing:
            self._release_postponed()
        self.needs_retry = bool(self.postponed)
        now_ns = self._clock.monotonic_ns()
        for call in list(self.waiting.values()):
            ticket = call.ticket or self._issue_ticket(call, job, now_ns)
            snapshot = self._snapshot(call, is_behind=call.request.purse in blocked)
            if snapshot.is_paused:
                self._give_back(call)
            result = self.funding.reserve(call, snapshot, ticket, now_ns)
            if isinstance(result, Reservation):
                yield self._grant(call, result, now_ns)
            elif not isinstance(result, Wait):
                yield self._deny(call, result, now_ns)
            else:
                self._keep(call, result, now_ns)
                if result.cause == "funds":
                    blocked.add(call.request.purse)

    def _issue_ticket(self, call: Call, job: int, now_ns: int) -> Ticket:
        """Gives a call its rank in the queues of shared limits, when it is first considered."""
        call.considered_ns = now_ns
        since_ns = self.funding.queued_since_ns(call.request, now_ns)
        call.ticket = Ticket(since_ns, job, call.request.id)
        return call.ticket

    def _snapshot(self, call: Call, *, is_behind: bool) -> Snapshot:
        """Returns the state of a call's job. The gates ask for the rest."""
        request, replies_before = call.request, call.replies_before
        needs_bound = request.forecast is not None and self._owner.requires_bounds()
        return Snapshot(
            needs_bound=needs_bound,
            is_paused=not needs_bound and self._owner.hold_if_needed(request),
            is_behind=is_behind,
            is_closed=request.purse not in self._purses,
            lacks_share=self.lacks_share(call),
            has_expired=replies_before is not None and replies_before != self._reply_count(call),
        )

    def _reply_count(self, call: Call) -> int:
        return self.funding.trials.history.of(call.request.call).count

    def _grant(self, call: Call, funds: Reservation, now_ns: int) -> Decision:
        call.purse, call.funds = self._purses[call.request.purse], funds
        call.granted_ns = now_ns
        self.totals.count_in_flight(call.request.purse, funds.amount, 1)
        delay_ns = _delay_ns(call, now_ns)
        clearance = self._clear(call, now_ns)
        self._end_approval(call)
        self._leave_waiting(call, Phase.RESERVED)
        return Decision(call, "granted", delay_ns, clearance, available(call.purse))

    def _clear(self, call: Call, now_ns: int) -> Clearance | None:
        """Counts a granted call at its rate limit, and returns what its worker is told of that."""
        approval = call.approval
        clearance = None if approval is None else approval.turn
        if clearance is None and self.funding.turns is not None:
            clearance = self.funding.turns.on_reserved(call, now_ns)
        was_cut_off = approval is not None and approval.was_cut_off
        if call.has_awaited_cluster or was_cut_off:
            return replace(clearance or Clearance(), delayed_by="account")
        return clearance

    def _deny(self, call: Call, outcome: Denial, now_ns: int) -> Decision:
        delay_ns = _delay_ns(call, now_ns)
        clearance = None if call.approval is None else call.approval.turn
        self.cancel(call, is_refused=outcome == "refused")
        if self.funding.turns is not None:
            self.funding.turns.on_denied(call, now_ns)
        left = available(self._purses.get(call.request.purse))
        return Decision(call, outcome, delay_ns, clearance, left)

    def _keep(self, call: Call, wait: Wait, now_ns: int) -> None:
        """Puts a call where it will be considered again."""
        match wait.cause:
            case "earlier_call":
                self._stall(call, wait)
            case "pause" | "cluster" | "runaway" | "funds":
                call.has_awaited_cluster |= wait.cause == "cluster"
                self._stall(call, wait)
                self.needs_retry |= wait.limit is None
            case "conversations":
                self._postpone(call, now_ns)
            case "rate_limit":
                assert self.funding.turns is not None
                assert wait.shortage is not None
                self._leave_waiting(call, Phase.RATE_LIMITED)
                self.funding.turns.hold(call, wait.shortage, now_ns)
            case "payer":
                pass  # When the payer's answer arrives, `decide` is called again.

    # Calls that stop waiting.

    def take_overdue(self) -> Iterator[Decision]:
        """Ends the calls that may not wait for a rate limit any longer."""
        turns = self.funding.turns
        while turns is not None and turns.overdue:
            call, clearance = turns.overdue.pop(0)
            self.cancel(call)
            yield Decision(call, "overdue", call.waited_ns(self._clock.monotonic_ns()), clearance)

    def withdraw(self, number: int, *, is_final: bool) -> Iterator[Decision]:
        """Ends a call's wait for a rate limit, and if `is_final`, also a wait for funds."""
        now_ns = self._clock.monotonic_ns()
        call = self.waiting.get(number) or self.postponed.get(number)
        awaits_funds, turns = call is not None, self.funding.turns
        if (call := call or self.table.rate_limited.get(number)) is None:
            return
        self.on_given_up(call)
        if awaits_funds and is_final and not self._owner.hold_if_needed(call.request):
            yield self._end_wait_for_funds(call, now_ns)
        elif turns is not None:
            turns.withdraw(call, now_ns)

    def on_given_up(self, call: Call) -> None:
        if self.funding.turns is not None:
            self.funding.turns.on_given_up(call, self._clock.monotonic_ns())

    def _end_wait_for_funds(self, call: Call, now_ns: int) -> Decision:
        clearance = _NO_CLUSTER if self._lacks_cluster(call) else _NO_FUNDS
        self.cancel(call)
        if self.funding.turns is not None:
            self.funding.turns.on_denied(call, now_ns)
        if not self.waiting:
            self._stalled.clear()
            self.needs_retry = bool(self.postponed)
        return Decision(call, "overdue", call.waited_ns(now_ns), clearance)

    def _lacks_cluster(self, call: Call) -> bool:
        """Returns whether a call waits for its payer's node, or for its own to replicate."""
        if call.approval is not None:
            return call.approval.was_cut_off
        return self.awaits_export or self.lacks_share(call)

    def lacks_share(self, call: Call) -> bool:
        """Returns whether a call fits its limits, but not the share of a node that is cut off."""
        cluster, purse = self._owner.cluster, self._purses.get(call.request.purse)
        if cluster is None or purse is None or not cluster.is_cut_off:
            return False
        most = self.totals.from_payer(purse, call.request.most)
        return fits(call.request.least, available(purse)) and cluster.lacks_share(most)

    def cancel(self, call: Call, *, is_refused: bool = False) -> None:
        """Ends a call that has no funds. The caller deals with its place at a rate limit."""
        budget = self.totals.budgets.get(call.request.purse)
        if budget is not None:
            budget.conversations.end(call, None, is_refused=is_refused)
        if call.phase is Phase.WAITING:
            self._leave_waiting(call, Phase.ENDED)
        else:
            self.table.move(call, Phase.ENDED)
        self._give_back(call)

    def drop_waiting(self) -> None:
        """Ends the calls that have no answer, because their worker or their job has ended."""
        self.drop(self.table.undecided())

    def drop(self, calls: Sequence[Call]) -> None:
        """Ends calls that have no answer, and gives up their places at rate limits."""
        for call in calls:
            self.cancel(call)
        if self.funding.turns is not None:
            self.funding.turns.drop_waiting(calls)
        self._stalled.clear()
        self.needs_retry = self.is_waiting

    # Calls in flight.

    def on_committed(self, call: Call) -> None:
        """Records that a call's reservation is stored, so that its worker may send it."""
        self.table.move(call, Phase.SENT)

    def is_overdrawn(self, call: Call) -> bool:
        """Returns whether an unsent call must give up its funds, because its limits changed."""
        if self._owner.cluster is not None and self._owner.cluster.is_stranded:
            return True
        if call.funds.is_soft:  # It has no bound, which a new hard limit would require.
            return self._owner.requires_bounds()
        for member in self._owner.shared_limits:
            if member.limit.dimension != COST:
                continue
            room = member.room()
            if room is not None and room.free < 0:  # A shared dollar limit is exceeded.
                return bool(self.totals.from_payer(call.purse, call.funds.amount).cost_microusd)
        return False

    def extend(self, call: Call, most: Amount, least: Amount) -> Amount | None:
        """Adds to the reservation of a call in flight without waiting; see `Purse.extend`."""
        added = call.purse.extend(call.funds, most, least=least)
        if added is not None:
            self.totals.count_in_flight(call.request.purse, added, 0)
            for member in self._owner.shared_limits:
                member.limit.on_extended(call, astuple(added)[member.limit.dimension])
            self.totals.publish()
        return added

    def settle(self, call: Call, record: CallRecord, answer: Answer | None = None) -> Amount:
        """Ends a call in flight, and returns the overrun; see `Purse.pay`."""
        number, now_ns = call.request.purse, self._clock.monotonic_ns()
        if self.funding.turns is not None:
            self.funding.turns.on_settled(call, record, answer, now_ns)
        overrun = call.purse.pay(call.funds, record.used)
        self.table.move(call, Phase.ENDED)
        self.totals.count_in_flight(number, NOTHING - call.funds.amount, -1)
        self.totals.budgets[number].conversations.end(call, record, is_refused=False)
        self.totals.forget_if_closed(number)
        self.funding.on_settled(call, record, now_ns)
        for member in self._owner.shared_limits:
            member.limit.on_settled(call, now_ns)
        self.totals.publish()
        return overrun

    # Queues.

    def _enter_waiting(self, call: Call) -> None:
        self.table.move(call, Phase.WAITING)
        budget = self.totals.open_budget(call.request.purse)
        if budget is not None:
            budget.waiting += 1
            budget.conversations.add(call)
        self.totals.publish()

    def _leave_waiting(self, call: Call, phase: Phase) -> None:
        self.table.move(call, phase)
        self._dequeue(call)
        budget = self.totals.budgets.get(call.request.purse)
        if budget is not None:
            budget.waiting -= 1
            self.totals.forget_if_closed(call.request.purse)
        self.totals.publish()

    def _stall(self, call: Call, wait: Wait) -> None:
        """Leaves a call `WAITING`, in the queue of the shared limit that delays it, if one does."""
        self._stalled.add(call.request.purse)
        if call.queued_at is not wait.limit:
            self._dequeue(call)
        if wait.limit is not None:
            assert call.ticket is not None
            call.queued_at = wait.limit
            wait.limit.enqueue(call.ticket, wait.need)

    def _dequeue(self, call: Call) -> None:
        if call.queued_at is not None:
            assert call.ticket is not None
            call.queued_at.dequeue(call.ticket)
            call.queued_at = None

    def _postpone(self, call: Call, now_ns: int) -> None:
        conversations = self.totals.budgets[call.request.purse].conversations
        conversations.hold(call)
        self._postponing[call.request.purse] = conversations
        self._leave_waiting(call, Phase.POSTPONED)
        self._give_back(call)
        if self.funding.turns is not None:
            self.funding.turns.on_denied(call, now_ns)  # It bids again later.
        self.needs_retry = True

    def _release_postponed(self) -> None:
        for number, conversations in list(self._postponing.items()):
            for call in conversations.release():
                if call.phase is Phase.POSTPONED:  # A closed budget is not told of cancellations.
                    self._enter_waiting(call)
            if not conversations.has_calls:
                del self._postponing[number]

    # A payer on another node.

    def _end_approval(self, call: Call) -> None:
        if call.approval is not None and self.funding.approvals is not None:
            self.funding.approvals.forget(call.approval)
        call.approval = None

    def _give_back(self, call: Call) -> None:
        """Releases a call's approval, and any turn at a rate limit that it has taken for it."""
        has_turn = call.approval is not None and call.approval.turn is not None
        self._end_approval(call)
        if has_turn:
            assert self.funding.turns is not None
            request = call.request
            unsent = replace(request.call, failed=True, is_deferred=request.mode != "final")
            self.funding.turns.on_settled(call, unsent, None, self._clock.monotonic_ns())


def _delay_ns(call: Call, now_ns: int) -> int:
    """Returns how long a call has waited, without its round trips to a payer on another node."""
    round_trips_ns = 0 if call.approval is None else call.approval.round_trips_ns
    return call.waited_ns(now_ns) - round_trips_ns
