"""Records daily usage per account.

Meters are cumulative, so each sample adds its delta to the current day. The usage already counted
for active processes is also persisted per account, so that crash recovery counts the remainder
exactly once.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from operator import add, neg, sub
from typing import TYPE_CHECKING, Final, TypeAlias

from maxwell.serve.days import FIGURES, TABLE, Used, day_of, key_of
from maxwell.token.grant import grant_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from datetime import date

    from maxwell.gateway.bill import ModelBill
    from maxwell.node.entry import Entry
    from maxwell.records.run import ProcessRecord
    from maxwell.serve.store import Store

KEPT_DAYS: Final = 400
"""Default retention: a year, plus a month for reporting."""
ROWS_MAX: Final = 100_000
"""Maximum number of (day, account) rows: 20 MB on disk and 10 MB of keys in memory."""
EVERY_NS: Final = 5_000_000_000
"""Sampling interval. A day's last seconds may be attributed to the next day."""
_OPEN_TABLE: Final = "usage_open"
_REFUNDED: Final = frozenset({"energy_uj", "paid_credits", "earned_credits"})
"""Counters that recovery may reduce after a power failure; the ledger is authoritative."""

Figures: TypeAlias = tuple[int, ...]
"""Counter values in the field order of `Used`."""
_NOTHING: Final[Figures] = (0,) * len(FIGURES)


class Usage:
    """Aggregates process usage by UTC day and account.

    Args:
        store: the state database.
        kept_days: days to retain, including today.
        now_s: returns Unix time in seconds.

    Attributes:
        since_start: usage per account since startup, for metrics. Accounts that were idle yesterday
            and today are dropped.
    """

    def __init__(
        self,
        store: Store,
        *,
        kept_days: int = KEPT_DAYS,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        assert kept_days > 0
        self._kept_days = kept_days
        self._now_s = now_s
        self._days = store.table(TABLE, Used)
        self._open = store.table(_OPEN_TABLE, Used)
        self._of_living: dict[str, Used] = {}
        """Usage already counted for active processes, by account."""
        self._counted: dict[int, Figures] = {}
        """Usage already counted for each active process, by process number."""
        self._accounts: dict[str, set[str]] = {}
        """The accounts that have a row, by day."""
        for key in self._days.load():
            day, account = day_of(key)
            self._accounts.setdefault(day, set()).add(account)
        self.since_start: dict[str, Used] = {}
        self._today: date | None = None
        self._rows: dict[str, Used] = {}
        self._looked_ns = 0
        self._turn_page()

    def recover(self, lost: Iterable[ProcessRecord]) -> None:
        """Counts the unsampled usage of processes lost in a daemon crash.

        Call in the transaction that closes their leases.
        """
        before: dict[str, Used] = self._open.load()
        last: dict[str, Figures] = dict.fromkeys(before, _NOTHING)
        for record in lost:
            figures = map(add, last.get(user_of(record.account), _NOTHING), _last_figures(record))
            last[user_of(record.account)] = tuple(figures)
        for account, figures in last.items():
            counted = _NOTHING
            if account in before:
                counted = before[account].figures
                del self._open[account]
            # Without a meter the final CPU time is unknown, so keep the sampled value.
            grown = (
                figure if name in _REFUNDED else max(0, figure)
                for name, figure in zip(FIGURES, map(sub, figures, counted), strict=True)
            )
            self._add(account, grown)
        self.since_start.clear()  # Recovered usage predates this boot.

    def look(self, living: Iterable[Entry], *, at_once: bool = False) -> None:
        """Samples the usage of active processes, if a sample is due or `at_once` is set."""
        now_ns = time.monotonic_ns()
        if now_ns - self._looked_ns < EVERY_NS and not at_once:
            return
        self._looked_ns = now_ns
        self._turn_page()
        grown: dict[str, Figures] = {}
        for entry in living:
            account, figures = user_of(entry.config.account), _figures(entry)
            before = self._counted.get(entry.number, _NOTHING)
            if figures != before:
                self._counted[entry.number] = figures
                step = map(sub, figures, before)
                grown[account] = tuple(map(add, grown.get(account, _NOTHING), step))
        for account, figures in grown.items():
            self._add(account, figures)
            self._add_to_living(account, figures)

    def end(self, number: int, record: ProcessRecord) -> None:
        """Counts a process's final usage. Call in the transaction that closes its lease."""
        self._turn_page()
        before = self._counted.pop(number, _NOTHING)
        self._add(user_of(record.account), map(sub, _last_figures(record), before))
        if before != _NOTHING:
            self._add_to_living(user_of(record.account), map(neg, before))

    def _add(self, account: str, figures: Iterable[int]) -> None:
        assert self._today is not None
        figures = tuple(figures)
        day = self._today.isoformat()
        row = self._rows.get(account)
        if row is None:
            row = self._rows[account] = Used()
            self._accounts.setdefault(day, set()).add(account)
        row.add(figures)
        self._days[key_of(day, account)] = row
        self.since_start.setdefault(account, Used()).add(figures)

    def _add_to_living(self, account: str, figures: Iterable[int]) -> None:
        used = self._of_living.setdefault(account, Used())
        used.add(figures)
        if used == Used():
            del self._of_living[account], self._open[account]
        else:
            self._open[account] = used

    def _turn_page(self) -> None:
        """Rolls over to a new day if the date has changed, and deletes expired rows."""
        today = datetime.fromtimestamp(self._now_s(), UTC).date()
        if self._today is not None and timedelta(0) <= self._today - today <= timedelta(1):
            return  # A small backward clock step must not reopen yesterday.
        for account in self.since_start.keys() - self._rows.keys() - self._of_living.keys():
            del self.since_start[account]
        self._today, self._rows = today, {}
        if today.isoformat() in self._accounts:
            rows = self._days.load().items()
            days = ((day_of(key), row) for key, row in rows)
            self._rows = {account: row for (day, account), row in days if day == today.isoformat()}
        oldest = (today - timedelta(days=self._kept_days - 1)).isoformat()
        count = sum(map(len, self._accounts.values()))
        for day in sorted(self._accounts):
            if day >= oldest and count <= ROWS_MAX:
                break
            count -= len(self._accounts[day])
            for account in self._accounts.pop(day):
                del self._days[key_of(day, account)]


def user_of(account: str) -> str:
    """Returns the reporting account. Sub-grants, possibly thousands, map to their root."""
    return grant_of(account) or account


def _figures(entry: Entry) -> Figures:
    """Returns an active process's cumulative usage."""
    slot = entry.slot
    count, cost = _billed(entry.models)
    cpu_ns = 0 if slot is None else slot.cpu_ns
    return (
        entry.energy_uj,
        entry.paid_credits,
        entry.earned_credits,
        entry.results,
        0,
        cpu_ns,
        count,
        cost,
    )


def _last_figures(record: ProcessRecord) -> Figures:
    """Returns an exited process's final usage, counting one exit."""
    return (
        record.energy_uj,
        record.paid_credits,
        record.earned_credits,
        record.results,
        1,
        record.cpu_ns,
        *_billed(record.models),
    )


def _billed(bills: Iterable[ModelBill]) -> tuple[int, int]:
    count = cost = 0
    for bill in bills:
        count += bill.calls
        cost += bill.cost_microusd
    return count, cost
