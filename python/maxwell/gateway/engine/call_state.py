"""The engine's record of a model call, and the phases through which it passes.

A record lasts from a worker's `Reserve` to its denial or settlement. If the worker makes another
offer for the same request of its client, or sends that request again, it gets a new record.
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import TOKENS_PER_S
from maxwell.records.energy_cost_pair import Amount
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.gateway.engine.funds.budget import Purse, Reservation
    from maxwell.gateway.engine.funds.call_approvals import Approval
    from maxwell.gateway.engine.funds.shared_limits import SharedLimit, Ticket
    from maxwell.gateway.engine.funds.trials import Trial
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.model_bill import CallStep


class Phase(IntEnum):
    """The progress of a call. It holds funds only while it is `RESERVED` or `SENT`."""

    NEW = auto()
    WAITING = auto()
    """It waits for a decision, for funds, for its payer's answer or for a paused job."""
    POSTPONED = auto()
    """It waits for other conversations to finish."""
    RATE_LIMITED = auto()
    """It waits for its turn at a rate limit."""
    RESERVED = auto()
    """It has funds, but its worker is not told until the reservation is durably stored."""
    SENT = auto()
    """Its worker may have sent it, so the provider may bill it."""
    ENDED = auto()


_NEXT_PHASES: Final[dict[Phase, set[Phase]]] = {
    Phase.NEW: {Phase.WAITING},
    Phase.WAITING: {Phase.POSTPONED, Phase.RATE_LIMITED, Phase.RESERVED, Phase.ENDED},
    Phase.POSTPONED: {Phase.WAITING, Phase.ENDED},
    Phase.RATE_LIMITED: {Phase.WAITING, Phase.ENDED},
    Phase.RESERVED: {Phase.SENT, Phase.ENDED},
    Phase.SENT: {Phase.ENDED},
    Phase.ENDED: set(),
}


class Call:
    """The state of one call. Only `CallTable.move` changes its `phase`.

    Attributes:
        considered_ns: the monotonic time at which it was first considered.
        ticket: its rank in the queues of shared limits, from then on.
        replies_before: the number of its model's replies on arrival, if it expires on the next.
        queued_at: the shared limit in whose queue it is `WAITING`.
        approval: its request to a payer on another node, until it is granted or denied.
        has_awaited_cluster: whether it has waited because its node was cut off.
        place: its place at a rate limit.
        has_yielded: whether it has waited for the sake of a batch with a higher weight.
        is_in_conversation: whether the finishing order counts it.
        purse: the budget that pays for it, once it is `RESERVED`.
        funds: its reservation, from then on.
        granted_ns: the monotonic time at which it got them.
        trial: set if that reservation is a trial's.
        step: the billing step that states the reservation.
        reserved_at_ns: the time of the reservation, on the clock of the job's time limit.
        predates_blocker: whether it was in flight when another met a lasting error, a `Blocker`.
    """

    purse: Purse
    funds: Reservation
    granted_ns: int

    def __init__(self, request: Reserve) -> None:
        self.request: Final = request
        self.phase = Phase.NEW
        self.considered_ns = 0
        self.ticket: Ticket | None = None
        self.replies_before: int | None = None
        self.queued_at: SharedLimit | None = None
        self.approval: Approval | None = None
        self.has_awaited_cluster = False
        self.place: QueuedCall | None = None
        self.has_yielded = False
        self.is_in_conversation = False
        self.trial: Trial | None = None
        self.step: CallStep | None = None
        self.reserved_at_ns: int | None = None
        self.predates_blocker = False

    def waited_ns(self, now_ns: int) -> int:
        return 0 if self.ticket is None else now_ns - self.considered_ns

    def unconfirmed_cost(self, now_ns: int) -> Amount:
        """Returns the charge for a call that its worker will never settle.

        That is its reservation. A soft one is no bound, so the call's duration may raise it.
        """
        reserved, forecast = self.funds.amount, self.request.forecast
        if forecast is None:
            return reserved
        tokens = (now_ns - self.granted_ns) * TOKENS_PER_S // NS_PER_S
        cost_microusd = max(reserved.cost_microusd, forecast.cost_microusd(tokens))
        return Amount(reserved.energy_uj, cost_microusd)

    def use_up_patience(self) -> None:
        """Notes a wait for the sake of better batches. A rate limit must not add a second one."""
        self.has_yielded = True
        if self.request.demand is not None:
            self.request.demand.patience_ms = 0


class CallTable:
    """One job's calls by request ID. Each is in the index of its phase, in order of entry.

    Attributes:
        in_flight: the calls that are `RESERVED` or `SENT`.
    """

    def __init__(self) -> None:
        self.waiting: Final[dict[int, Call]] = {}
        self.postponed: Final[dict[int, Call]] = {}
        self.rate_limited: Final[dict[int, Call]] = {}
        self.in_flight: Final[dict[int, Call]] = {}
        self._indexes = {
            Phase.WAITING: self.waiting,
            Phase.POSTPONED: self.postponed,
            Phase.RATE_LIMITED: self.rate_limited,
            Phase.RESERVED: self.in_flight,
            Phase.SENT: self.in_flight,
        }

    def undecided(self) -> list[Call]:
        """Returns the calls that have been neither granted nor denied."""
        return [*self.waiting.values(), *self.postponed.values(), *self.rate_limited.values()]

    def move(self, call: Call, phase: Phase) -> None:
        assert phase in _NEXT_PHASES[call.phase], f"BUG: {call.phase.name} call became {phase.name}"
        source, target = self._indexes.get(call.phase), self._indexes.get(phase)
        call.phase = phase
        if source is target:
            return
        if source is not None:
            del source[call.request.id]
        if target is not None:
            target[call.request.id] = call
