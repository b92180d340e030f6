"""Delays the calls of a runaway task, as far as that cannot change its verdict.

`market.daily_plan` decides from which cost a task is a runaway. A call waits for its *patience*,
the time that it can lose to other batches without a time-out of its client. It goes earlier if the
wait counts towards the job's time limit, as it does while the job also computes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.call_state import Phase
from maxwell.gateway.engine.scheduling.queued_call import patience_ms_of
from maxwell.units import NS_PER_MS

if TYPE_CHECKING:
    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.scheduling.queued_call import CallBidder

WAITING_AS_RUNAWAY: Final = (
    "leaving the account's daily limit to other batches, because this task has cost far more than "
    "theirs"
)
_UNEXCUSED_NS_MAX: Final = 300 * NS_PER_MS
"""A few of the intervals at which `HeldTime` samples a job."""


class _Delay(NamedTuple):
    until_ns: int
    clock_ns: int
    """The time at its start, less the waits that the job's time limit had excused by then."""


class RunawayCalls:
    """The delays of one job's waiting calls."""

    def __init__(self) -> None:
        self._delays: dict[Call, _Delay] = {}

    @property
    def has_calls(self) -> bool:
        """Whether a call is being delayed."""
        return any(call.phase is Phase.WAITING for call in self._delays)

    def holds(self, call: Call, bidder: CallBidder, now_ns: int, *, is_runaway: bool) -> bool:
        """Returns whether a call must go on waiting. Each is delayed at most once."""
        demand = call.request.demand
        if not (is_runaway and bidder.may_be_slowed) or demand is None:
            self._delays.pop(call, None)
            return False
        clock_ns = now_ns - (bidder.excused_ns or 0)
        if demand.patience_ms and call.place is None:  # It is not yet at a rate limit.
            self._delays = {c: d for c, d in self._delays.items() if c.phase is Phase.WAITING}
            patience_ns = patience_ms_of(demand, bidder) * NS_PER_MS
            self._delays[call] = _Delay(now_ns + patience_ns, clock_ns)
            call.use_up_patience()
        if (delay := self._delays.get(call)) is None:
            return False
        has_time_limit = bidder.excused_ns is not None
        is_losing_time = has_time_limit and clock_ns - delay.clock_ns > _UNEXCUSED_NS_MAX
        if is_losing_time or now_ns >= delay.until_ns:
            del self._delays[call]
            return False
        return True
