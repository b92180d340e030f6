"""Records daily usage per account.

Usage counters are cumulative, so each sample adds the change since the previous sample to the
current day. The usage already counted for active processes is also persisted per account, so that
crash recovery counts the remainder exactly once.

For example, a job has been sampled at 70 credits, which are in today's row and in `_open`. After a
crash, its final bill is 100, so `recover` adds 100 - 70 to the row, and clears `_open`.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from operator import add, neg, sub
from typing import TYPE_CHECKING, Final

from maxwell.market.grants.token import grant_of
from maxwell.records.api.daily_usage import (
    COUNTER_NAMES,
    HOSTED_PREFIX,
    TABLE,
    UsageRow,
    Used,
    split_usage_key,
    usage_key,
)
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.preload_bill import PreloadBill

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import AssignedJob
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.storage.database import Store
    from maxwell.node.storage.state import GrantRow
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.node_clock import NodeClock
    from maxwell.records.run_metrics import ProcessRecord

RETENTION_DAYS: Final = 400
"""Default retention: a year, plus a month for reporting."""
ROWS_MAX: Final = 100_000
"""Maximum number of (day, account) rows: 20 MB on disk and 10 MB of keys in memory."""
SAMPLE_INTERVAL_NS: Final = 5_000_000_000
"""Sampling interval. A day's last seconds may be attributed to the next day."""
_OPEN_TABLE: Final = "usage_open"
_REFUNDED: Final = frozenset({"energy_uj", "gpu_uj", "paid_credits", "earned_credits"})
"""Counters that recovery may reduce after a power failure; the ledger is authoritative."""

type Counters = tuple[int, ...]
"""Counter values in the field order of `Used`."""
_ZERO: Final[Counters] = (0,) * len(COUNTER_NAMES)


class UsageTracker:
    """Aggregates process usage by UTC day and account.

    Args:
        retention_days: days to retain, including today.

    Attributes:
        since_start: usage per account since startup, with that of its grants, for metrics. Accounts
            that were idle yesterday and today are dropped.
        grants: the active grants by account name, used to record their holders.
    """

    def __init__(
        self,
        store: Store,
        *,
        retention_days: int = RETENTION_DAYS,
        clock: NodeClock,
    ) -> None:
        assert retention_days > 0
        self._retention_days = retention_days
        self._clock = clock
        self.days: Final = store.table(TABLE, UsageRow)
        self.billed: Final = store.table("usage_billed", UsageRow)
        """The part of `days` that came from other nodes' bills."""
        self._billed = self.billed.load()
        self.grants: Mapping[str, GrantRow] = {}
        self._open = store.table(_OPEN_TABLE, Used)  # The stored copy of `_active_usage`.
        self._active_usage: dict[str, Used] = {}
        """Usage already counted for active processes, by account."""
        self._counted: dict[int, Counters] = {}
        """Usage already counted for each active process, by process number."""
        self._accounts: dict[str, set[str]] = {}
        """The accounts with recorded usage, by day."""
        for key in self.days.load():
            day, account = split_usage_key(key)
            self._accounts.setdefault(day, set()).add(account)
        self.since_start: dict[str, Used] = {}
        self._today: date | None = None
        self._rows: dict[str, UsageRow] = {}  # Today's rows, by account.
        self._sampled_ns = 0
        self._roll_over_day()

    def recover(
        self, lost: Iterable[ProcessRecord], continued: Iterable[ProcessRecord] = ()
    ) -> None:
        """Counts the usage that accrued after the last sample, for processes lost in a crash.

        Call in the transaction that settles their final charges. The attempts of the `continued`
        processes go on in this boot, so their exits do not count.
        """
        before: dict[str, Used] = self._open.load()
        last: dict[str, Counters] = dict.fromkeys(before, _ZERO)
        for records, exits in ((lost, 1), (continued, 0)):
            for record in records:
                account, final = reporting_account(record.account), _final_counters(record, exits)
                last[account] = tuple(map(add, last.get(account, _ZERO), final, strict=True))
        for account, counters in last.items():
            counted = _ZERO
            if account in before:
                counted = before[account].counters
                del self._open[account]
            # Without a meter the final CPU time is unknown, so keep the sampled value.
            deltas = (
                value if name in _REFUNDED else max(0, value)
                for name, value in zip(
                    COUNTER_NAMES, map(sub, counters, counted, strict=True), strict=True
                )
            )
            self._add(account, deltas)
        self.since_start.clear()  # Recovered usage predates this boot.

    def sample(self, processes: Iterable[ProcessEntry], *, force: bool = False) -> None:
        """Samples the usage of active processes, if a sample is due or `force` is set."""
        now_ns = self._clock.source.monotonic_ns()
        if now_ns - self._sampled_ns < SAMPLE_INTERVAL_NS and not force:
            return
        self._sampled_ns = now_ns
        self.count(processes)

    def count(self, processes: Iterable[ProcessEntry]) -> None:
        """Counts what some active processes have used since they were last sampled."""
        self._roll_over_day()
        deltas: dict[str, Counters] = {}
        for entry in processes:
            account, counters = usage_account(entry.config), _current_counters(entry)
            before = self._counted.get(entry.number, _ZERO)
            if counters != before:
                self._counted[entry.number] = counters
                step = map(sub, counters, before, strict=True)
                deltas[account] = tuple(map(add, deltas.get(account, _ZERO), step, strict=True))
        for account, counters in deltas.items():
            self._add(account, counters)
            self._add_to_active(account, counters)

    def record_exit(self, number: int, record: ProcessRecord, *, continues: bool = False) -> None:
        """Counts a process's final usage. Call in the transaction that settles its charges.

        If its attempt `continues` in another process, such as a judge, only that one's exit counts.
        """
        self._roll_over_day()
        before = self._counted.pop(number, _ZERO)
        final = _final_counters(record, exits=0 if continues else 1)
        self._add(reporting_account(record.account), map(sub, final, before, strict=True))
        if before != _ZERO:
            self._add_to_active(reporting_account(record.account), map(neg, before))

    def record_bill(self, account: str, used: Used, *, days_ago: int = 0) -> None:
        """Counts usage on another node. Call in the transaction that pays for it."""
        if not any(used.counters):
            return
        self._roll_over_day()
        day = date.fromisoformat(self.day) - timedelta(days_ago)
        key = usage_key(day.isoformat(), reporting_account(account))
        if not days_ago:
            self._add(reporting_account(account), used.counters)
        elif (row := self.days.get(key)) is None:
            return
        else:
            row.add(used.counters)
            self.days[key] = row
        billed = self.billed[key] = self._billed.setdefault(key, UsageRow())
        billed.add(used.counters)

    def correct(self, account: str, day: str, change: Used) -> None:
        """Changes what recovery has recorded, unless that row is gone.

        The metrics never had that usage, so `since_start` stays as it is.
        """
        key = usage_key(day, account)
        if (row := self.days.get(key)) is not None:
            row.add(change.counters)
            self.put(key, row)

    @property
    def day(self) -> str:
        """The date under which usage is recorded now."""
        assert self._today is not None
        return self._today.isoformat()

    def unconfirmed_today(self) -> dict[str, Amount]:
        """Returns the unconfirmed credits and dollars of each account, with those of its grants."""
        self._roll_over_day()
        amounts: dict[str, Amount] = {}
        for account, row in self._rows.items():
            payer = row.payer or account
            amount = Amount(row.unconfirmed_credits, row.unconfirmed_microusd)
            amounts[payer] = amounts.get(payer, NOTHING) + amount
        return amounts

    def active_credits(self, account: str) -> int:
        """Returns the payments of an account's active processes that are already counted."""
        return self._active_usage.get(account, Used()).paid_credits

    def put(self, key: str, row: UsageRow | None) -> None:
        """Replaces or deletes a row of `days`, when a ledger moves between nodes."""
        day, account = split_usage_key(key)
        accounts = self._accounts.setdefault(day, set())
        rows = self._rows if day == self.day else {}
        if row is None:
            accounts.discard(account)
            rows.pop(account, None)
            del self.days[key]
        else:
            accounts.add(account)
            rows[account] = self.days[key] = row

    def put_billed(self, key: str, row: UsageRow | None) -> None:
        if row is not None:
            self._billed[key] = self.billed[key] = row
        elif self._billed.pop(key, None) is not None:
            del self.billed[key]

    def record_basic_income(self, processes: Iterable[ProcessEntry], credits: int) -> None:
        """Records `credits` of basic income for each account that pays for any of `processes`.

        Each account is counted once. If an account pays only through grants or for jobs hosted for
        other nodes, the income is recorded in the usage row of one such grant or node.
        """
        rows: dict[str, str] = {}
        for account, home in dict.fromkeys(
            (p.config.account, p.config.home_node) for p in processes
        ):
            name = reporting_account(account)
            payer = self.grants[name].payer if name in self.grants else name
            if rows.get(payer) != payer:
                rows[payer] = HOSTED_PREFIX + home if home else name
        for name in rows.values():
            self._stage_row(name).basic_income_credits += credits

    def _add(self, account: str, counters: Iterable[int]) -> None:
        counters = tuple(counters)
        row = self._stage_row(account)
        row.add(counters)
        self.since_start.setdefault(row.payer or account, Used()).add(counters)

    def _stage_row(self, account: str) -> UsageRow:
        """Returns an account's row for today, which the next commit writes."""
        day = self.day
        row = self._rows.get(account)
        if row is None:
            row = self._rows[account] = UsageRow()
            self._accounts.setdefault(day, set()).add(account)
        if (grant := self.grants.get(account)) is not None:
            row.holder, row.payer = grant.holder, grant.payer
        self.days[usage_key(day, account)] = row
        return row

    def _add_to_active(self, account: str, counters: Iterable[int]) -> None:
        used = self._active_usage.setdefault(account, Used())
        used.add(counters)
        if used == Used():
            del self._active_usage[account], self._open[account]
        else:
            self._open[account] = used

    def _roll_over_day(self) -> None:
        """Rolls over to a new day if the date has changed, and deletes expired rows."""
        today = datetime.fromtimestamp(self._clock.now_s(), UTC).date()
        if self._today is not None and timedelta(0) <= self._today - today <= timedelta(1):
            return  # A small backward clock step must not reopen yesterday.
        payers = {row.payer or account for account, row in self._rows.items()}
        for account in self.since_start.keys() - payers - self._active_usage.keys():
            del self.since_start[account]
        self._today, self._rows = today, {}
        if today.isoformat() in self._accounts:
            rows = self.days.load().items()
            days = ((split_usage_key(key), row) for key, row in rows)
            self._rows = {account: row for (day, account), row in days if day == today.isoformat()}
        oldest = (today - timedelta(days=self._retention_days - 1)).isoformat()
        count = sum(map(len, self._accounts.values()))
        for day in sorted(self._accounts):
            # The date alone would erase history after a clock step.
            end = datetime.fromisoformat(day).replace(tzinfo=UTC) + timedelta(days=1)
            age = timedelta(seconds=self._clock.age_s(end.timestamp()))
            if (day >= oldest or age.days < self._retention_days - 1) and count <= ROWS_MAX:
                continue
            count -= len(self._accounts[day])
            for account in self._accounts.pop(day):
                del self.days[usage_key(day, account)]
                self.put_billed(usage_key(day, account), None)


def reporting_account(account: str) -> str:
    """Returns the account to report usage under: the root grant for a sub-grant, else `account`.

    A grant may have thousands of sub-grants.
    """
    return grant_of(account) or account


def usage_account(config: AssignedJob) -> str:
    """Returns the name under which a process's usage is recorded on this node."""
    if config.home_node:
        return HOSTED_PREFIX + config.home_node
    return reporting_account(config.account)


def final_usage(record: ProcessRecord) -> Used:
    used = Used()
    used.add(_final_counters(record))
    return used


def _current_counters(entry: ProcessEntry) -> Counters:
    slot = entry.slot
    count, cost, unconfirmed = _billed(entry.bill.models)
    cpu_ns = 0 if slot is None else slot.cpu_ns
    return (
        entry.energy_uj,
        entry.bill.paid_credits,
        entry.earnings.credits,
        entry.earnings.results,
        0,  # `ended` counts exits.
        cpu_ns,
        count,
        cost,
        entry.bill.gpu_uj,
        unconfirmed.cost_microusd,
        min(unconfirmed.energy_uj, entry.bill.request_credits),
    )


def _final_counters(record: ProcessRecord, exits: int = 1) -> Counters:
    count, cost, unconfirmed = _billed(record.models)
    preload = record.preload_bill or PreloadBill()
    return (
        record.energy_uj + preload.energy_uj,
        record.paid_credits + preload.paid_credits,
        record.earned_credits,
        record.results,
        exits,
        record.cpu_ns,
        count,
        cost,
        record.gpu_uj,
        unconfirmed.cost_microusd,
        min(unconfirmed.energy_uj, record.request_credits),
    )


def _billed(bills: Iterable[ModelBill]) -> tuple[int, int, Amount]:
    """Returns the number of calls, their cost, and the amount that is unconfirmed."""
    count = cost = 0
    unconfirmed = NOTHING
    for bill in bills:
        count += bill.calls
        cost += bill.cost_microusd
        if bill.unconfirmed_microusd or bill.unconfirmed_uj:
            unconfirmed += Amount(bill.unconfirmed_uj, bill.unconfirmed_microusd)
    return count, cost, unconfirmed
