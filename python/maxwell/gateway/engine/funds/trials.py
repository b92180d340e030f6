"""Decides which calls share funds by going out as trials.

A trial has a lower output maximum than the limit could pay for. The worker withholds its reply, and
sends the call again if the reply was cut. The discarded replies of a limit should cost less than
one worst-case call, so that a limit with that much room to spare still covers all of the work.
That is the allowance. `whole` is what a call would reserve if it were not a trial.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.reply_lengths import ReplyHistory
from maxwell.records.energy_cost_pair import Amount
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.model_bill import CallRecord

_WORST_CASE_PERCENT: Final = 90
_FUNDS_DIVISOR: Final = 4
"""The allowance is this share of a worst-case call, but at most a quarter of the funds."""
_REPLIES_PER_ALLOWANCE: Final = 8
"""Trials in flight may hold half an allowance, and one more for every so many uncut replies."""
_WASTE_KEPT_NS: Final = 86_400 * NS_PER_S
"""A daily limit has been renewed by then."""


class Waste:
    """The cost of trials under one limit. `at_risk` is the reservations of those in flight."""

    __slots__ = ("_kept_until_ns", "_lost", "at_risk")

    def __init__(self) -> None:
        self.at_risk = self._lost = self._kept_until_ns = 0

    def lost(self, now_ns: int) -> int:
        """Returns the cost of the discarded replies."""
        return self._lost if now_ns < self._kept_until_ns else 0

    def add(self, units: int, now_ns: int) -> None:
        self._lost, self._kept_until_ns = self.lost(now_ns) + units, now_ns + _WASTE_KEPT_NS


class Pool(NamedTuple):
    """Energy or dollars that a call shares with others."""

    dimension: int  # The index of energy or of dollars in an `Amount`.
    free: int
    held: int  # What the calls in flight have reserved.
    expected: int
    """The number of further calls that will probably need funds before this one ends."""
    waste: Waste

    def is_crowded(self, whole: Amount) -> bool:
        """Returns whether the funds cannot give `whole` to this call and to each expected one."""
        return astuple(whole)[self.dimension] * (1 + self.expected) > self.free


class Trial(NamedTuple):
    """The reservation of a trial, and the pools that have no room for the whole call."""

    amount: Amount
    pools: list[Pool]


class Trials:
    """The trials of one job. `history` may be replaced with one that all jobs share."""

    def __init__(self) -> None:
        self.history = ReplyHistory()

    def amount(self, request: Reserve) -> Amount | None:
        """Returns what a call would reserve as a trial; None if it cannot be one."""
        if (terms := request.trial) is None:
            return request.enough  # The job's own node may have derived it already.
        input_tokens = 0 if request.demand is None else request.demand.input_tokens
        room = self.history.of(request.call).room(input_tokens, terms.cut_tokens)
        if room is None:
            return None
        tokens = max(terms.shortest, terms.thinking_tokens + room)  # The trial's output maximum.
        if 2 * tokens > terms.longest:
            return None  # It would free little.
        spans = astuple(request.most - terms.base)  # The cost of the longest reply's output.
        return terms.base + Amount(*(span * tokens // terms.longest + bool(span) for span in spans))

    def plan(self, request: Reserve, whole: Amount, pools: Iterable[Pool]) -> Trial | None:
        """Returns a trial if reserving `whole` would make this call or others wait."""
        most = astuple(whole)
        pools = [one for one in pools if one.is_crowded(whole)]
        if not pools or (amount := self.amount(request)) is None:
            return None
        units = astuple(amount)
        pools = [
            pool
            for pool in pools
            if (pool.held or pool.expected)  # Another call draws on the pool.
            and units[pool.dimension] < most[pool.dimension]  # A trial would take less of it.
            # The whole call would not fit even if all expected calls were trials.
            and most[pool.dimension] + pool.expected * units[pool.dimension] > pool.free
        ]
        return Trial(amount, pools) if pools else None

    def is_covered(self, request: Reserve, trial: Trial, now_ns: int) -> bool:
        """Returns whether the limits cover the waste if a trial is cut."""
        risk_parts = _REPLIES_PER_ALLOWANCE // 2 + self.history.of(request.call).confidence
        for dimension, free, held, _, waste in trial.pools:
            units, lost = astuple(trial.amount)[dimension], waste.lost(now_ns)
            worst_case = astuple(request.most)[dimension] * _WORST_CASE_PERCENT // 100
            left = min(worst_case, (free + held + lost) // _FUNDS_DIVISOR) - lost
            # The rest of the allowance must cover this trial, and bounds those in flight.
            if units > left or waste.at_risk * _REPLIES_PER_ALLOWANCE > left * risk_parts:
                return False
        return True

    def on_reserved(self, call: Call, trial: Trial) -> None:
        call.trial = trial
        for pool in trial.pools:
            pool.waste.at_risk += astuple(trial.amount)[pool.dimension]

    def on_settled(self, call: Call, record: CallRecord, now_ns: int) -> None:
        """Learns from any call that has ended."""
        self.history.of(record).add(record)
        if (trial := call.trial) is not None:
            for pool in trial.pools:
                pool.waste.at_risk -= astuple(trial.amount)[pool.dimension]
                if record.is_discarded:
                    pool.waste.add(astuple(record.used)[pool.dimension], now_ns)
