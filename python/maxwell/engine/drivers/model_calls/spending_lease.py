"""Sizes and tracks one job's part of the funds that its account has leased to this node.

A job whose account is on another node, the *payer*, may spend its part without asking. Each of its
periodic reports calls `request` for a part that suits its recent calls, and the answer `renew`.
The parts are divided anew with each group of reports. They are not pooled in between, because the
bill of each job on a lost node must cover its invoice, and those bills must add up to the lease.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.concurrent_shares import fits
from maxwell.records.call_approvals import LEASE_AHEAD_S, SILENCE_S
from maxwell.records.energy_cost_pair import Amount
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.engine.funds.concurrent_shares import Funds

_AHEAD_NS: Final = LEASE_AHEAD_S * NS_PER_S
_SPAN_NS_MIN: Final = 10 * NS_PER_S
"""The rate of spending is a mean over at least this time, so that a burst leases little."""
_OWN_LIMIT_DIVISOR: Final = 4
"""A job that restarts after losing its lease must have most of its own limits left."""
_PAUSE_NS_MIN: Final = 2 * NS_PER_S
_IDLE_INTERVALS: Final = 3
"""A job is idle after this many of its mean intervals between calls."""


class _Call(NamedTuple):
    at_ns: int
    spent: Amount
    """The job's spending at that time."""
    held: Amount
    """The reservations of this call and of those in flight."""


class SpendingLease:
    """The funds within which a job's calls need not ask their payer.

    Attributes:
        ceiling: the most that the job may have spent and reserved; None without a lease. The payer
            always counts at least this much, so it falls before a report and rises after an answer.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self.ceiling: Amount | None = None
        self._clock = clock
        self._calls = deque[_Call]()
        self._requested_ns = self._expires_ns = 0

    def on_call(self, spent: Amount, held: Amount) -> None:
        """Records a call that asks for funds. `held` includes it."""
        self._calls.append(_Call(now_ns := self._clock(), spent, held))
        while now_ns - self._calls[0].at_ns > _AHEAD_NS:
            self._calls.popleft()

    def covers(self, committed: Amount) -> bool:
        """Returns whether the job may now have spent and reserved this much."""
        if self.ceiling is None or self._clock() >= self._expires_ns:
            return False
        return fits(committed, astuple(self.ceiling))

    def request(self, spent: Amount, held: Amount, own: Funds, *, is_busy: bool) -> Amount | None:
        """Returns the lease to ask for, and gives up any excess. `own` is the job's own room."""
        self._requested_ns = self._clock()
        if (sizes := self._sizes(held, own, is_busy=is_busy)) is None:
            self.ceiling = None
            return None
        low, full = sizes
        if self.ceiling is None:
            return full
        left = (self.ceiling - spent).at_most(full)
        self.ceiling = spent + left
        # Keep what is left unless it is below `low`, because a new ceiling costs a checkpoint.
        return left if fits(low, astuple(left)) else full

    def renew(self, ceiling: Amount | None) -> None:
        """Applies the answer to `request`. It expires before the payer can write it off."""
        self.ceiling, self._expires_ns = ceiling, self._requested_ns + SILENCE_S * NS_PER_S

    def _sizes(self, held: Amount, own: Funds, *, is_busy: bool) -> tuple[Amount, Amount] | None:
        """Returns the sizes at which and to which the lease is refilled; None for an idle job.

        For energy and for dollars, the full size is the `peak` of the recent reservations plus the
        spending expected `ahead`, over `LEASE_AHEAD_S`. The low size has half of the latter.
        """
        calls = self._calls
        if not calls or (first := calls[0]).spent == (last := calls[-1]).spent:
            return None
        span_ns = last.at_ns - first.at_ns
        pause_ns = _AHEAD_NS if is_busy else _IDLE_INTERVALS * span_ns // (len(calls) - 1)
        if self._clock() - last.at_ns > min(_AHEAD_NS, max(_PAUSE_NS_MIN, pause_ns)):
            return None
        upcoming = astuple(last.held + last.held - calls[-2].held)  # Conversations grow.
        low, full = list[int](), list[int]()
        for dimension, room in enumerate(own):
            reserved = astuple(held)[dimension]
            peak = max(reserved, upcoming[dimension], *(astuple(c.held)[dimension] for c in calls))
            recent = max(0, astuple(last.spent - first.spent)[dimension])
            ahead = recent * _AHEAD_NS // max(_SPAN_NS_MIN, span_ns)
            if room is not None:
                peak = min(peak, unspent := reserved + max(0, room))
                ahead = min(ahead, (unspent - peak) // _OWN_LIMIT_DIVISOR)
            low.append(peak + ahead // 2)
            full.append(peak + ahead)
        return Amount(*low), Amount(*full)
