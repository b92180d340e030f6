"""Stands in for a job on another node, at the limits that it shares with this node's jobs.

The job's node sends *reports*, which ask for calls and may ask for a *lease*: an amount within
which the job calls without asking. A *runaway* is a task that has cost so much that its calls wait
while other batches need the account's daily dollars.

For each report, `RemoteCallManager` calls `update` and then `answer`. An ask waits in `calls` until
it is decided, and its answer stays in `_amounts` until a report no longer has that ask. An approved
call is from then on part of `_reported`, the amount that the job's node says it holds.

An ask has the `most` and the `least` with which its call can be sent. An answer states each limit
as a ceiling for that attempt: what it has used and holds, plus what is still free.

For example, a first report asks for $3 of a limit that has $10 free. The call is approved, so
`held` is $3 and the ceiling is 0 + 3 + 7. The next report drops the ask and says that it holds $3,
so `update` settles the call here at no cost and holds that amount as `_reported` instead. A third
has used $1 and holds nothing. That ends the hold, and `RemoteCallManager` charges the $1.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, Self

from msgspec.structs import astuple

from maxwell.engine.core.spending_limits import without_reserve
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY, fits
from maxwell.gateway.engine.funds.shared_limits import LimitMember, LimitRoom
from maxwell.gateway.shared.billing_ipc import Forecast, Reserve
from maxwell.market.payer_limits import LedgerLimits
from maxwell.records.call_approvals import CallAnswer, PayerLimit
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord
from maxwell.units import NS_PER_MS

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
    from maxwell.gateway.engine.call_state import Call
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.state import RemoteCallsRow
    from maxwell.records.call_approvals import CallReport, CallUsage
    from maxwell.util.clock import Clock

_CALL: Final = CallRecord(provider="", model="", operation="")
_LEASE_DIVISOR: Final = 2
"""A job may lease half of an equal part of a limit's free funds."""


class _Funds:
    """The `Funds` of one dimension. Only `RemoteCallManager` spends them."""

    def __init__(self, room: Callable[[], int | None], hold: Callable[[int], None]) -> None:
        self._room, self._hold = room, hold

    @property
    def room(self) -> int | None:
        room = self._room()
        return room and max(0, room)

    free = left = ceiling = room  # `Funds` tells these apart, but the ledger gives one figure.

    @property
    def source(self) -> Self:
        return self

    def hold(self, units: int) -> None:
        self._hold(units)

    def release(self, units: int) -> None:
        """Does nothing, because each report replaces the holds."""

    spend = release


class RemoteCallQueue(PurseOwner):
    """One remote attempt's calls. `calls` has those that its node is not yet known to have sent.

    Attributes:
        held: what all its calls hold of the account and its limits.
    """

    awaits_commit = is_stopping = False

    def __init__(
        self,
        ledger: Ledger,
        scheduler: CallScheduler,
        number: int,
        row: RemoteCallsRow,
        clock: Clock,
        *,
        charges_energy: bool,
    ) -> None:
        self._ledger, self._scheduler, self._clock = ledger, scheduler, clock
        self.payer: Final = row.payer
        self._batch, self._charges_energy = row.batch, charges_energy
        self.number: Final = number
        self.held = self._reported = NOTHING
        self._limits = LedgerLimits(ledger, row.payer, row.batch)
        self._own_credits = self._sent_calls = self._discarded_microusd = 0
        self._amounts: dict[int, Amount | None] = {}
        """The answers that the attempt has yet to collect, by call; None is a refusal."""
        self._is_soft = False  # Whether the job has a soft limit, and so asks by expected cost.
        self._spent_microusd = row.used.cost_microusd
        self._patience_ms: dict[int, int] = {}
        """How long each call of the latest report may be kept waiting as a runaway's."""
        members = [
            LimitMember.of_dollars(scheduler.limit(name, COST), remaining)
            for name, remaining in self._limits.queues().items()
        ]
        if charges_energy:
            limit = scheduler.limit(row.payer, ENERGY)
            members.append(LimitMember(limit, self._energy_room, lambda: self.held.energy_uj))
        self.shared_limits = members
        energy = _Funds(
            lambda: sum(self._energy_room()) if charges_energy else None,
            lambda units: self._hold(Amount(min(units, self._energy_room().free))),
        )
        dollars = _Funds(self._dollar_room, lambda units: self._hold(Amount(0, units)))
        purse = Purse(None, energy_from=energy, cost_from=dollars)
        self.calls: Final = CallAdmission({0: purse}, self, clock)

    @property
    def in_flight(self) -> int:
        """The number of calls that may have been sent."""
        return self._sent_calls + len(self.calls.in_flight)

    @property
    def is_idle(self) -> bool:
        """Whether the attempt holds nothing, and waits for nothing."""
        return self.held == NOTHING and not (self.in_flight or self.calls.waiting)

    @property
    def may_renew(self) -> bool:
        """Whether the attempt needs no answer to learn that its calls must be bounded or wait."""
        return not (self._is_runaway or (self._is_soft and self.requires_bounds()))

    @property
    def _is_runaway(self) -> bool:
        return self._ledger.batch_totals.is_runaway(self._batch, self._spent_microusd)

    def holds_runaway(self, call: Call, now_ns: int) -> bool:
        """Returns whether a call waits because other batches need the account's daily dollars."""
        patience_ns = self._patience_ms.get(call.request.id, 0) * NS_PER_MS
        return self._is_runaway and call.waited_ns(now_ns) < patience_ns

    def requires_bounds(self) -> bool:
        """Returns whether the account has a daily limit, which is never soft."""
        return self._limits.remaining_microusd()["daily"] is not None

    def _energy_room(self) -> LimitRoom:
        free = without_reserve(self._ledger.balance(self.payer), self.held.energy_uj)
        return LimitRoom(free, self._own_credits)

    def _dollar_room(self) -> int | None:
        rooms = self._limits.remaining_microusd().values()
        return min((room for room in rooms if room is not None), default=None)

    def _hold(self, amount: Amount) -> None:
        """Adds to `held`, or subtracts a negative amount."""
        ledger, credits = self._ledger, amount.energy_uj * self._charges_energy
        self.held += Amount(credits, amount.cost_microusd)
        ledger.held_remotely[self.payer] += credits
        ledger.daily_limits.held_remotely[self.payer] += amount.cost_microusd
        ledger.batch_totals.hold_remotely(self._batch, amount.cost_microusd)

    def set_in_flight(self, held: Amount, count: int) -> None:
        """Replaces the calls that the attempt's node has sent."""
        approved = sum((call.funds.amount for call in self.calls.in_flight.values()), NOTHING)
        # Approved calls keep the credits that they hold here. The job's balance pays for the rest.
        credits = min(approved.energy_uj, self.held.energy_uj - self._reported.energy_uj)
        self._hold(held + Amount(credits, approved.cost_microusd) - self.held)
        self._reported, self._sent_calls = held, count
        self.calls.totals.set_external(held, count)

    def update(self, report: CallReport) -> None:
        """Ends the asks that a report has dropped, takes over its holds, and adds its new asks."""
        asks, calls = {ask.id: ask for ask in report.asks}, self.calls
        for number in [number for number in self._amounts if number not in asks]:
            if self._amounts.pop(number) is not None:
                calls.settle(calls.in_flight[number], _CALL)
        for call in [call for number, call in calls.waiting.items() if number not in asks]:
            calls.cancel(call)
        self._own_credits = report.own_credits  # What the job's own balance can add to a call.
        self._spent_microusd = report.used.cost_microusd
        self._patience_ms = {ask.id: ask.patience_ms for ask in report.asks}
        self.set_in_flight(report.held, report.in_flight)
        for ask in report.asks:
            if ask.id not in self._amounts and ask.id not in calls.waiting:
                mode = "final" if ask.may_wait else "immediate"
                request = Reserve(ask.id, 0, ask.most, ask.least, _CALL, mode, ask.trial)
                if ask.expected_microusd is not None:
                    request.forecast = Forecast(ask.expected_microusd)
                    self._is_soft = True
                request.is_optional = ask.is_optional
                calls.add(request)
        if (added := report.discarded_microusd - self._discarded_microusd) > 0:  # Cut trials.
            self._discarded_microusd += added
            for member in self.shared_limits:
                if member.limit.dimension == COST:
                    member.limit.waste.add(added, self._clock.monotonic_ns())

    def serve(self) -> None:
        """Decides on the calls that wait. The next report collects the answers."""
        for decision in self.calls.decide(self.number):
            call, is_granted = decision.call, decision.outcome == "granted"
            self._amounts[call.request.id] = call.funds.amount if is_granted else None
        self._scheduler.track(self)

    def answer(self, used: CallUsage, wanted: Amount | None) -> CallAnswer:
        """Decides on calls and the `wanted` lease, and answers. `used` is already paid for."""
        self.serve()
        lease = wanted and self._lease(wanted)
        counted = used.cost_microusd + self.held.cost_microusd
        is_denied = None in self._amounts.values()
        held_elsewhere = self._ledger.batch_totals.held_microusd(self._batch)
        held_elsewhere -= self.held.cost_microusd
        limits = {
            kind: PayerLimit(
                counted + room,
                self._limits.describe(kind) if is_denied else "",
                held_elsewhere if kind == "total" else 0,
            )
            for kind, room in self._limits.remaining_microusd().items()
            if room is not None
        }
        credits = used.credits + self.held.energy_uj + self._ledger.balance(self.payer)
        ceiling = credits if self._charges_energy else None
        total = self._ledger.batch_totals.limit_microusd(self._batch)
        warning = self._limits.take_warning()
        daily = self._ledger.daily_limits.limit_microusd(self.payer)
        now_ns, waiting = self._clock.monotonic_ns(), self.calls.waiting.items()
        delayed = tuple(number for number, call in waiting if self.holds_runaway(call, now_ns))
        amounts = dict(self._amounts)
        return CallAnswer(amounts, ceiling, limits, warning, lease, total, daily, delayed)

    def lease_max(self, held: Amount = NOTHING) -> Amount | None:
        """Returns the largest lease for a job with `held`, or None if other calls need the funds.

        It is the same for all the jobs of one account and batch.
        """
        units = [sys.maxsize, sys.maxsize]
        for member in self.shared_limits:
            if (room := member.room()) is not None:
                limit = member.limit
                if limit.queue or room.free <= 0:
                    return None
                free = room.free + astuple(held)[limit.dimension]
                part = free // (_LEASE_DIVISOR * limit.jobs)
                units[limit.dimension] = min(units[limit.dimension], part)
        return Amount(*units)

    def _lease(self, wanted: Amount) -> Amount | None:
        """Holds as much of `wanted` as no other call needs. Only a report can lower the hold."""
        if self.calls.waiting or None in self._amounts.values() or self._is_runaway:
            return None
        lease = (most := self.lease_max(self.held)) and wanted.at_most(most)
        # A lease includes what is already held, so it must cover the calls that were just approved.
        if lease is None or (self._amounts and not fits(self.held, astuple(lease))):
            return None
        self.set_in_flight(self._reported + lease.beyond(self.held), self._sent_calls)
        return lease

    def close(self) -> None:
        self.calls.drop_waiting()
        for call in list(self.calls.in_flight.values()):
            self.calls.settle(call, _CALL)
        self.set_in_flight(NOTHING, 0)
        self._scheduler.track(self)
        for member in self.shared_limits:
            member.close()
            self._scheduler.forget_if_unused(member.limit)
