"""Leases funds for, and charges, the model calls that this node's accounts pay for on other nodes.

A call that no lease covers meets the same `CallAdmission` and queues as a local one. What calls
and leases hold is stored by share, and not in the account's rows: a node that takes over the ledger
derives the holds again, so that neither node releases one twice.

Reports state totals, so repeats are harmless. An attempt's sandboxes report as `SHARE/PID`, and
its final bill includes them.
"""

from __future__ import annotations

from itertools import count
from operator import sub
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from maxwell.api.daily_usage import Used
from maxwell.daemon.services.remote_call_queue import RemoteCallQueue
from maxwell.daemon.storage.state import RemoteCallsRow
from maxwell.market.daily_limits import DAY_S
from maxwell.records.call_approvals import SILENCE_S, CallAnswer, CallUsage
from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.daemon.storage.state import PersistentState
    from maxwell.daemon.storage.usage import UsageTracker
    from maxwell.engine.drivers.model_calls.scheduler import CallScheduler
    from maxwell.market.ledger import Ledger
    from maxwell.records.call_approvals import CallReport

_CHECK_INTERVAL_S: Final = 1.0


class RemoteCallManager:
    """Holds the state of each remote attempt that has made a call, by share.

    Args:
        ledger: the node's ledger.
        scheduler: retries the calls that wait.
        persistent: the persistent state.
        usage: the daily usage.
        charges_energy: whether accounts pay for the energy of calls, as they do under a budget.
        on_charged: see `BatchManager.charge`.
        has_charges: see `BatchManager.has_charges`.
    """

    def __init__(
        self,
        ledger: Ledger,
        scheduler: CallScheduler,
        persistent: PersistentState,
        usage: UsageTracker,
        *,
        charges_energy: bool,
        on_charged: Callable[[str, str, str, CallUsage], None],
        has_charges: Callable[[str], bool] = lambda _batch: False,
    ) -> None:
        self._has_charges = has_charges
        self._ledger, self._scheduler, self._usage = ledger, scheduler, usage
        self._table, self._clock = persistent.remote_calls, persistent.clock.source
        self._charges_energy, self._on_charged = charges_energy, on_charged
        self._rows: dict[str, RemoteCallsRow] = {}
        self._queues: dict[str, RemoteCallQueue] = {}
        self._heard: dict[str, tuple[float, int]] = {}
        """The time and version of the latest report, for the shares that have a queue."""
        self._numbers = count(-2, -1)  # Those of the gateway's own jobs are positive.
        self._checked_s = 0.0
        for share, row in self._table.load().items():
            self._restore(share, row)

    @property
    def payers(self) -> dict[str, str]:
        """The account of each share that has calls."""
        return {share: one.payer for share, one in {**self._queues, **self._rows}.items()}

    def drop(self, home: str) -> None:
        """Forgets the calls of a home whose ledger is replaced, or moves to another node."""
        for share, payer in self.payers.items():
            if payer.partition("@")[2] == home:
                self._forget(share)

    def put(self, share: str, row: RemoteCallsRow) -> None:
        """Adds a row of an imported ledger."""
        self._table[share] = row
        self._restore(share, row)

    def _restore(self, share: str, row: RemoteCallsRow) -> None:
        self._rows[share] = row
        if row.lost_day is not None:
            self._ledger.held_remotely[row.payer] += row.held.energy_uj
        elif row.in_flight or row.held != NOTHING:
            self._queue(share, row).set_in_flight(row.held, row.in_flight)

    def _queue(self, share: str, row: RemoteCallsRow) -> RemoteCallQueue:
        if share not in self._queues:
            self._heard[share] = self._clock.monotonic_s(), row.version
            self._queues[share] = RemoteCallQueue(
                self._ledger,
                self._scheduler,
                next(self._numbers),
                row,
                self._clock,
                charges_energy=self._pays_energy(row.payer),
            )
        return self._queues[share]

    def _pays_energy(self, payer: str) -> bool:
        return self._charges_energy and payer not in self._ledger.dollar_payers

    def _close_queue(self, share: str) -> None:
        if (queue := self._queues.pop(share, None)) is not None:
            queue.close()
            del self._heard[share]

    def _forget(self, share: str) -> None:
        self._close_queue(share)
        if (row := self._rows.pop(share, None)) is not None:
            del self._table[share]
            if row.lost_day is not None:
                self._ledger.held_remotely[row.payer] -= row.held.energy_uj

    def report(self, payer: str, report: CallReport) -> CallAnswer:
        """Charges an attempt's settled calls, and decides on those that wait."""
        share = report.share
        stored = self._rows.get(share) or RemoteCallsRow(payer, report.batch, job=report.job)
        if report.version <= self._heard.get(share, (0, stored.version))[1]:
            return CallAnswer()  # Its sender has given up on the answer.
        queue = self._queue(share, row := self._revive(stored))
        self._heard[share] = self._clock.monotonic_s(), report.version
        queue.update(report)
        row = self._charge(row, report.used)
        may_lease = report.lease and (not row.batch or self._has_charges(row.batch))
        answer = queue.answer(row.used, report.lease if may_lease else None)
        row = replace(row, held=queue.held, in_flight=queue.in_flight)
        if row != stored:
            self._rows[share] = self._table[share] = replace(row, version=report.version)
            if (row.used, row.lost_day) != (stored.used, stored.lost_day) or not stored.version:
                self._attribute(share, row)
        return answer

    def finish(self, share: str, payer: str, used: CallUsage | None) -> None:
        """Charges the rest of an attempt's calls. `used` is None if its node was lost."""
        job = RemoteCallsRow(payer)
        for part in [one for one in {**self._queues, **self._rows} if one.startswith(f"{share}/")]:
            row = self._rows.get(part, job)
            job = RemoteCallsRow(payer, row.batch, job=row.job)
            self.finish(part, payer, used and row.used)
            used = used and CallUsage(*map(sub, astuple(used), astuple(row.used)))
        row = self._rows.get(share, job)
        self._close_queue(share)
        if used is not None:
            row = self._revive(row)
        elif row.lost_day is None:
            row = self._write_off(row)
        if share in self._rows:
            self._rows[share] = row
        self._forget(share)
        used = used or replace(row.used, credits=row.used.credits + row.held.energy_uj)
        self._attribute(share, self._charge(row, used))

    def _attribute(self, share: str, row: RemoteCallsRow) -> None:
        calls = row.used.calls + (0 if row.lost_day is None else row.in_flight)
        cost = row.charged_microusd
        confirmed = row.used.cost_microusd - row.used.unconfirmed_microusd
        used = replace(
            row.used, calls=calls, cost_microusd=cost, unconfirmed_microusd=cost - confirmed
        )
        self._on_charged(row.batch, row.job, share, used)

    def poll(self) -> None:
        """Charges the calls of silent attempts as unconfirmed, so that no call waits for them."""
        now_s = self._clock.monotonic_s()
        if not self._heard or now_s - self._checked_s < _CHECK_INTERVAL_S:
            return
        self._checked_s = now_s
        for share, (heard_s, _) in list(self._heard.items()):
            if now_s - heard_s > SILENCE_S and not self._queues[share].is_idle:
                self._close_queue(share)
                if (row := self._rows.get(share)) and (row.in_flight or row.held != NOTHING):
                    self._rows[share] = self._table[share] = self._write_off(row)
                    self._attribute(share, self._rows[share])

    def _write_off(self, row: RemoteCallsRow) -> RemoteCallsRow:
        """Charges the dollars that an attempt holds. Its credits stay held until the bill."""
        cost = row.held.cost_microusd
        self._record(row, CallUsage(row.in_flight, cost, cost))
        self._ledger.held_remotely[row.payer] += row.held.energy_uj
        return replace(row, lost_day=self._today())

    def _revive(self, row: RemoteCallsRow) -> RemoteCallsRow:
        """Undoes `_write_off`, because the attempt's node has reported after all."""
        if row.lost_day is None:
            return row
        cost = row.held.cost_microusd
        self._record(
            row,
            CallUsage(-row.in_flight, -cost, -cost),
            days_ago=max(0, self._today() - row.lost_day),
        )
        self._ledger.held_remotely[row.payer] -= row.held.energy_uj
        return replace(row, lost_day=None, held=NOTHING, in_flight=0)

    def _charge(self, row: RemoteCallsRow, used: CallUsage) -> RemoteCallsRow:
        """Charges what `used` adds to the calls that are already paid for."""
        if (used := CallUsage(*map(max, astuple(used), astuple(row.used)))) == row.used:
            return row
        added = CallUsage(*(a - b for a, b in zip(astuple(used), astuple(row.used), strict=True)))
        ledger = self._ledger
        available = max(0, ledger.held(row.payer) - ledger.withheld[row.payer])
        credits = min(added.credits, available) * self._pays_energy(row.payer)
        ledger.expire(row.payer, credits)
        self._record(row, replace(added, credits=credits))
        return replace(row, used=used)

    def _record(self, row: RemoteCallsRow, added: CallUsage, *, days_ago: int = 0) -> None:
        daily, totals, cost = (
            self._ledger.daily_limits,
            self._ledger.batch_totals,
            added.cost_microusd,
        )
        if not days_ago:
            daily.reserve(row.payer, cost)
            daily.spend(row.payer, cost)
        totals.reserve(row.batch, cost)
        totals.spend(row.batch, cost)
        used = Used(
            paid_credits=added.credits,
            model_calls=added.calls,
            model_cost_microusd=cost,
            unconfirmed_microusd=added.unconfirmed_microusd,
        )
        self._usage.record_bill(row.payer, used, days_ago=days_ago)

    def _today(self) -> int:
        return int(self._ledger.daily_limits.clock()) // DAY_S
