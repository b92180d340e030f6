"""Leases funds for, and charges, the model calls that this node's accounts pay for on other nodes.

Each remote attempt is known by its *share*, the ID of the credits reserved for it. A *lease* lets
it make calls up to an amount without asking. A call that no lease covers meets the same
`CallAdmission` and queues as a local one. What calls and leases hold is stored by share, and not in
the account's rows: a node that takes over the ledger derives the holds again, so that neither node
releases one twice.

Reports state totals, so repeats are harmless. An attempt's sandboxes report as `SHARE/PID`, and
its final bill includes them. If an attempt falls silent, what it holds is *written off*: charged as
unconfirmed, with `lost_day` set in its row. A later report or bill undoes that.

`report` keeps a share's stored *row* in step with its *queue*, which decides on calls and holds the
funds. `poll` closes the queue of a silent share, and `finish` deletes both when the bill arrives.
"""

from __future__ import annotations

from contextlib import contextmanager
from itertools import count
from operator import sub
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from maxwell.config.account_names import split_account
from maxwell.market.daily_limits import DAY_S
from maxwell.node.services.remote_call_queue import RemoteCallQueue
from maxwell.node.storage.state import RemoteCallsRow
from maxwell.records.api.daily_usage import Used
from maxwell.records.call_approvals import SILENCE_S, CallAnswer, CallUsage
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.call_approvals import CallReport, Renewal

_CHECK_INTERVAL_S: Final = 1.0


class RemoteCallManager:
    """Holds the state of each remote attempt that has made a call, by share.

    Args:
        scheduler: retries the calls that wait.
        charges_energy: whether accounts pay for the energy of calls, as they do under a budget.
        on_charged: see `TaskCharges.charge`.
        has_charges: see `TaskCharges.has_charges`.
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
        self._sandboxes: dict[str, dict[str, None]] = {}
        """The `SHARE/PID` of the sandboxes that have a row or a queue, by share."""
        self._unposted: dict[str, list[CallUsage]] | None = None  # Set within `one_posting`.
        self._check_at_s = 0.0
        self.on_released: Callable[[str, str, Amount], None] | None = None
        """Receives the payer, batch and amount of a hold that ends without being spent."""
        for share, row in self._table.load().items():
            self._restore(share, row)

    @property
    def payers(self) -> dict[str, str]:
        """The account of each share that has calls."""
        return {share: one.payer for share, one in {**self._queues, **self._rows}.items()}

    def drop(self, home: str) -> None:
        """Forgets the calls of a home whose ledger is replaced, or moves to another node."""
        for share, payer in self.payers.items():
            if split_account(payer).home == home:
                self._forget(share)

    def put(self, share: str, row: RemoteCallsRow) -> None:
        """Adds a row of an imported ledger."""
        self._table[share] = row
        self._restore(share, row)

    def _restore(self, share: str, row: RemoteCallsRow) -> None:
        self._rows[share] = row
        self._index(share)
        if row.lost_day is not None:
            self._ledger.held_remotely[row.payer] += row.held.energy_uj
        elif row.in_flight or row.held != NOTHING:
            self._queue(share, row).set_in_flight(row.held, row.in_flight)

    def _index(self, share: str) -> None:
        if "/" in share:
            self._sandboxes.setdefault(share.partition("/")[0], {})[share] = None

    def _queue(self, share: str, row: RemoteCallsRow) -> RemoteCallQueue:
        if share not in self._queues:
            self._index(share)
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
        if parts := self._sandboxes.get(owner := share.partition("/")[0]):
            parts.pop(share, None)
            if not parts:
                del self._sandboxes[owner]
        if (row := self._rows.pop(share, None)) is not None:
            del self._table[share]
            if row.lost_day is not None:
                self._ledger.held_remotely[row.payer] -= row.held.energy_uj

    @contextmanager
    def one_posting(self) -> Generator[None]:
        """Updates daily usage once per account at the block's end. Limits are updated at once."""
        unposted = self._unposted = {}
        try:
            yield
        finally:
            self._unposted = None
            for payer, parts in unposted.items():
                self._post(payer, CallUsage(*map(sum, zip(*map(astuple, parts), strict=True))))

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
        answer = queue.answer(row.used, report.lease if self._may_lease(row) else None)
        row = replace(row, held=queue.held, in_flight=queue.in_flight)
        if row != stored:
            self._note_release(stored, row.used, row.held)
            self._rows[share] = self._table[share] = replace(row, version=report.version)
            # Under a lease, the task is charged at first, after a write-off, and when it ends.
            is_leased = answer.lease and row.held != NOTHING
            if not is_leased or stored.lost_day is not None or not stored.version:
                self._attribute(share, row)
        return answer

    def renew(self, renewals: list[Renewal]) -> set[str]:
        """Extends each lease that a full report would not reduce, and returns their shares."""
        now_s, renewed = self._clock.monotonic_s(), set[str]()
        sizes: dict[tuple[str, str], Amount | None] = {}
        for share, version in renewals:
            row, heard = self._rows.get(share), self._heard.get(share)
            if row is None or heard is None or heard[1] != version:
                continue
            if not self._queues[share].may_renew:
                continue
            if (key := (row.payer, row.batch)) not in sizes:
                sizes[key] = self._queues[share].lease_max() if self._may_lease(row) else None
            if (most := sizes[key]) and row.held.at_most(most) == row.held:
                self._heard[share] = now_s, version
                renewed.add(share)
        return renewed

    def _may_lease(self, row: RemoteCallsRow) -> bool:
        """Returns False for a batch whose tasks cannot be charged for what a lease has spent."""
        return not row.batch or self._has_charges(row.batch)

    def finish(self, share: str, payer: str, used: CallUsage | None) -> None:
        """Charges the rest of an attempt's calls. `used` is None if its node was lost."""
        job = RemoteCallsRow(payer)
        for part in list(self._sandboxes.get(share, ())):  # Each is deducted from `used`.
            row = self._rows.get(part, job)
            job = RemoteCallsRow(payer, row.batch, job=row.job)
            self.finish(part, payer, used and row.used)
            used = used and CallUsage(*map(sub, astuple(used), astuple(row.used), strict=True))
        row = self._rows.get(share, job)
        self._close_queue(share)
        if used is not None:
            self._note_release(row, used, NOTHING)
            row = self._revive(row)
        elif row.lost_day is None:
            row = self._write_off(row)
        if share in self._rows:
            self._rows[share] = row
        self._forget(share)
        used = used or replace(row.used, credits=row.used.credits + row.held.energy_uj)
        self._attribute(share, self._charge(row, used))

    def _note_release(self, before: RemoteCallsRow, used: CallUsage, held: Amount) -> None:
        credits = used.credits - before.used.credits
        spent = Amount(credits, used.cost_microusd - before.used.cost_microusd)
        released = before.held.beyond(held + spent)
        if self.on_released is not None and released != NOTHING:
            self.on_released(before.payer, before.batch, released)

    def _attribute(self, share: str, row: RemoteCallsRow) -> None:
        """Passes a row's usage, including any write-off, to its batch as the charge of its task."""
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
        if not self._heard or now_s < self._check_at_s:
            return
        recent = (heard_s for heard_s, _ in self._heard.values() if now_s - heard_s <= SILENCE_S)
        self._check_at_s = max(now_s + _CHECK_INTERVAL_S, min(recent, default=now_s) + SILENCE_S)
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
        days_ago = max(0, self._today() - row.lost_day)
        self._record(row, CallUsage(-row.in_flight, -cost, -cost), days_ago=days_ago)
        self._ledger.held_remotely[row.payer] -= row.held.energy_uj
        return replace(row, lost_day=None, held=NOTHING, in_flight=0)

    def _charge(self, row: RemoteCallsRow, used: CallUsage) -> RemoteCallsRow:
        """Charges what `used` adds to the calls that are already paid for."""
        used = CallUsage(*map(max, astuple(used), astuple(row.used), strict=True))
        if used == row.used:
            return row
        added = CallUsage(*map(sub, astuple(used), astuple(row.used), strict=True))
        ledger = self._ledger
        available = max(0, ledger.held(row.payer) - ledger.withheld[row.payer])
        credits = min(added.credits, available) * self._pays_energy(row.payer)
        ledger.expire(row.payer, credits)
        self._record(row, replace(added, credits=credits))
        return replace(row, used=used)

    def _record(self, row: RemoteCallsRow, added: CallUsage, *, days_ago: int = 0) -> None:
        daily, totals = self._ledger.daily_limits, self._ledger.batch_totals
        cost = added.cost_microusd
        if not days_ago:
            daily.reserve(row.payer, cost)
            daily.spend(row.payer, cost)
        totals.reserve(row.batch, cost)
        totals.spend(row.batch, cost)
        if days_ago or self._unposted is None:
            self._post(row.payer, added, days_ago)
        else:
            self._unposted.setdefault(row.payer, []).append(added)

    def _post(self, payer: str, added: CallUsage, days_ago: int = 0) -> None:
        used = Used(
            paid_credits=added.credits,
            model_calls=added.calls,
            model_cost_microusd=added.cost_microusd,
            unconfirmed_microusd=added.unconfirmed_microusd,
        )
        self._usage.record_bill(payer, used, days_ago=days_ago)

    def _today(self) -> int:
        return int(self._ledger.daily_limits.clock()) // DAY_S
