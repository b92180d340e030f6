"""Keeps what each account used, day by day.

Meters count from the birth of a process, so that a day gets what has been added since the last
look. What was counted of processes that still live is kept beside the days, by account: when the
node is killed, the next one closes their leases, and what they had used beyond the last look is
counted then, once.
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
"""A year, and a month to look at it."""
ROWS_MAX: Final = 100_000
"""Days times accounts: 20 MB on disk, and 10 MB of memory for their names."""
EVERY_NS: Final = 5_000_000_000
"""The living are looked at so often; the last seconds of a day may count as the next one's."""
_OPEN_TABLE: Final = "usage_open"
_REFUNDED: Final = frozenset({"energy_uj", "paid_credits", "earned_credits"})
"""What a power cut may take back: the books know it better than the last look did."""

Figures: TypeAlias = tuple[int, ...]
"""In the order of `Used`."""
_NOTHING: Final[Figures] = (0,) * len(FIGURES)


class Usage:
    """Counts.

    Args:
        store: of the node.
        kept_days: so many days are kept, today included.
        now_s: the machine's calendar, in seconds of Unix time.

    Attributes:
        since_start: what each account used since this node started, for its metrics; who used
            nothing yesterday and today is forgotten.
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
        """What was counted of those who live, by account."""
        self._counted: dict[int, Figures] = {}
        """The same of each."""
        self._accounts: dict[str, set[str]] = {}
        """Who has a row, by day."""
        for key in self._days.load():
            day, account = day_of(key)
            self._accounts.setdefault(day, set()).add(account)
        self.since_start: dict[str, Used] = {}
        self._today: date | None = None
        self._rows: dict[str, Used] = {}
        self._looked_ns = 0
        self._turn_page()

    def recover(self, lost: Iterable[ProcessRecord]) -> None:
        """Counts what the node's last life had not seen.

        Call in the transaction that closes its leases.

        Args:
            lost: the processes that lived when it ended, with their last figures.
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
            # Without its meter, nobody knows a process's CPU time: what was counted stands.
            grown = (
                figure if name in _REFUNDED else max(0, figure)
                for name, figure in zip(FIGURES, map(sub, figures, counted), strict=True)
            )
            self._add(account, grown)
        self.since_start.clear()  # that was before it

    def look(self, living: Iterable[Entry], *, at_once: bool = False) -> None:
        """Counts what the living have used: now and then, or when somebody asks."""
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
        """Counts the last of a process; call it in the transaction that closes its lease."""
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
        """Begins a day when it has come, and forgets the oldest."""
        today = datetime.fromtimestamp(self._now_s(), UTC).date()
        if self._today is not None and timedelta(0) <= self._today - today <= timedelta(1):
            return  # a clock that was set back a little does not open yesterday's page again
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
    """Returns who is named: of a grant the whole, since it may have thousands of parts."""
    return grant_of(account) or account


def _figures(entry: Entry) -> Figures:
    """Returns what a process that lives has used so far."""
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
    """Returns the same of one that has ended, with its end."""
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
