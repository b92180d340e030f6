"""A call's place in the scheduler, and what the scheduler needs to know about its job."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from maxwell.gateway.engine.scheduling.bidder_tree import EXPIRY_MARGIN_NS, Offer
from maxwell.units import NS_PER_MS, PPM

if TYPE_CHECKING:
    from collections.abc import Hashable

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.scheduling.call_queue import WonTurn
    from maxwell.gateway.engine.scheduling.job_calls import JobCalls
    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit
    from maxwell.gateway.engine.scheduling.provider_limit import Sent
    from maxwell.gateway.engine.scheduling.start_window import StartWindow
    from maxwell.gateway.shared.rate_limit_ipc import Demand
    from maxwell.records.batch_standing import Standing

_QUALITY_PPM_MIN: Final = PPM // 8
LOOP_DIVISOR: Final = 8
"""Divides the bid multiplier of a conversation that is looping."""
_UNEXCUSED_NS_MAX: Final = 500 * NS_PER_MS
"""A wait may count this long towards a time limit, because the engine only samples waits."""


class Rival(NamedTuple):
    """A judged batch, which is weighed against the others of its pool."""

    pool: str
    batch: str


class CallBidder(Protocol):
    """A job's standing in the market."""

    @property
    def payers(self) -> tuple[Hashable, ...]:
        """The account and the grant under which it bids; empty if it bids by itself."""
        ...

    @property
    def batch(self) -> str: ...
    @property
    def bid_ppm(self) -> int:
        """Its bid for a turn, at least the reserve price."""
        ...

    @property
    def quality_ppm(self) -> int: ...
    @property
    def yields_in_loops(self) -> bool: ...
    @property
    def rival(self) -> Rival | None:
        """The batch whose weight applies to its calls, if any does."""
        ...

    @property
    def standing(self) -> Standing | None:
        """Its batch's weight and share; see `CallWait.standing`."""
        ...

    @property
    def may_be_slowed(self) -> bool:
        """Whether a longer wait leaves its verdict as it is, apart from its time limit."""
        ...

    @property
    def patience_ms_max(self) -> int | None:
        """The limit on `Demand.patience_ms` that its batch's clients have shown, if any."""
        ...

    @property
    def excused_ns(self) -> int | None:
        """The waits that have not counted towards its time limit; None if it has no limit."""
        ...

    def pay_premium(self, credits: int) -> int:
        """Charges as much of a premium as the job can spare, and returns that amount."""
        ...

    def on_wait(self, limit_text: str) -> None:
        """Called when the limit for which its calls wait changes; empty if none waits."""
        ...

    @property
    def is_killed(self) -> bool:
        """Whether Maxwell is ending it, so that its calls lose their client through no wait."""
        ...

    def on_impatience(self, waited_ns: int, now_ns: int) -> None:
        """Called when its client gives up on a call that `has_yielded`."""
        ...


def patience_ms_of(demand: Demand, bidder: CallBidder) -> int:
    """Returns how long a call may wait for the sake of better batches."""
    limit_ms = bidder.patience_ms_max
    return demand.patience_ms if limit_ms is None else min(demand.patience_ms, limit_ms)


class QueuedCall:
    """The place of one call, its `holder`, from its reservation request to its settlement.

    If it is declined or its client leaves, the job's next call to the same limit takes its place.

    Attributes:
        not_before_ns: the end of its back-off.
        tenure_from_ns: when its conversation got the slot that it has.
        is_overdue: whether it must be answered rather than held.
        has_won: whether it has its turn, and so waits only for room.
        charged: the turns that it has got, at its provider and at the power cap.
        batch_path: its bidder in `BatchTurns`.
    """

    holder: Call
    demand: Demand
    sent: Sent | None = None
    window: StartWindow | None = None
    has_won = is_overdue = has_kept_slot = False
    not_before_ns = cache_expires_ns = kept_until_ns = energy_uj = price_ppm = wins = 0
    tenure_from_ns: int | None = None
    delayed_by = ""
    charged: tuple[WonTurn, ...] = ()
    batch_path: tuple[str, bool] = ("", False)
    _clock_ns = 0
    """The time that had counted towards its job's time limit at `join_batch`, plus a constant."""

    def __init__(self, job: JobCalls, limit: ModelLimit, now_ns: int) -> None:
        self.job: Final = job
        self.limit: Final = limit
        self.since_ns: Final = now_ns

    def assign(self, holder: Call, demand: Demand, now_ns: int) -> None:
        self.holder, self.demand, self.is_overdue = holder, demand, not demand.may_wait
        life_ns = demand.cache_life_ms * NS_PER_MS
        self.cache_expires_ns = now_ns + life_ns if life_ns else 0
        self.not_before_ns, self.sent = 0, None

    @property
    def is_looping(self) -> bool:
        return self.holder.request.call.loop is not None and self.job.bidder.yields_in_loops

    @property
    def path(self) -> tuple[Hashable, ...]:
        """Its bidder in a `BidderTree`."""
        return *self.job.path, self.is_looping

    @property
    def conversation(self) -> tuple[int, int]:
        return self.job.number, self.holder.request.call.conversation

    @property
    def due_ns(self) -> int:
        """When the weight of its batch must no longer keep it waiting."""
        return self.since_ns + patience_ms_of(self.demand, self.job.bidder) * NS_PER_MS

    def join_batch(self, batch: str, now_ns: int) -> None:
        """Makes it subject to the weight of its batch."""
        self.batch_path = batch, self.is_looping
        self._clock_ns = now_ns - (self.job.bidder.excused_ns or 0)

    def may_yield(self, now_ns: int) -> bool:
        """Returns whether another batch may have its turn: waiting must do its job no harm."""
        bidder = self.job.bidder
        would_lose_cache = now_ns < self.cache_expires_ns <= now_ns + EXPIRY_MARGIN_NS
        if would_lose_cache or not bidder.may_be_slowed:
            return False
        excused_ns = bidder.excused_ns
        return excused_ns is None or now_ns - excused_ns - self._clock_ns <= _UNEXCUSED_NS_MAX

    def offer(self) -> Offer:
        bid_ppm, quality_ppm = self.job.bidder.bid_ppm, self.job.bidder.quality_ppm
        if self.is_looping:
            quality_ppm = max(_QUALITY_PPM_MIN, quality_ppm // LOOP_DIVISOR)
        return Offer(bid_ppm * quality_ppm, bid_ppm, quality_ppm)

    def on_won(self, turn: WonTurn, price_ppm: int) -> None:
        """Records a turn. A call that needs two pays for the dearer one."""
        self.has_won = True
        self.charged = (*self.charged[-1:], turn)
        if price_ppm > self.price_ppm:
            self.price_ppm, self.wins = price_ppm, turn.wins
