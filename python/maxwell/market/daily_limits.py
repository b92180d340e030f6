"""Tracks the cost of each account's model calls per UTC day, against an optional limit.

As with grants, a cost is counted when it is reserved, so a crash cannot cause undercounting. A call
that is in flight at midnight counts towards the new day: `reserve` adds it to both the day's row
and `_reserved`, with which the next row begins, and `spend` takes it out of `_reserved` alone.
"""

from __future__ import annotations

import time
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.market.grant_limits import without_withheld
from maxwell.units import format_cost, format_daily_cost

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

DAY_S: Final = 86_400
WARNING_PERCENT: Final = 80


class DailySpend(msgspec.Struct):
    """An account's daily limit, and its usage on one day."""

    day: int
    """Days since the Unix epoch. It does not follow a clock that steps back."""
    limit_microusd: int | None = None
    spent_microusd: int = 0
    """Cost of completed model calls, plus reservations for calls in flight."""
    is_warned: bool = False


class DailyLimits:
    """The daily spending of all accounts, including those without a limit.

    Args:
        clock: returns the Unix time.

    Attributes:
        needs_commit: whether a limit has changed since the last `take_changes`.
        withheld_microusd: the part of an adopted account's limit that its home node may use.
        held_remotely: the micro-dollars that each account's calls on other nodes hold.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self.clock = clock
        self._by_account: dict[str, DailySpend] = {}
        self._reserved: Counter[str] = Counter()
        """The part of each account's spending that this boot may still release."""
        self._changed: set[str] = set()
        self.needs_commit = False
        self.withheld_microusd: dict[str, int] = {}
        self.held_remotely: Final[Counter[str]] = Counter()

    def restore(self, rows: Mapping[str, DailySpend]) -> None:
        """Loads the state of a previous boot, whose open reservations count as spent."""
        self._by_account = dict(rows)

    def take_changes(self) -> dict[str, DailySpend | None]:
        """Returns the rows modified since the last call; None marks a deletion."""
        changed, self._changed, self.needs_commit = self._changed, set(), False
        return {account: self._by_account.get(account) for account in changed}

    def set_limit(self, account: str, microusd: int | None) -> None:
        """Sets or removes an account's limit. What it has spent today still counts."""
        row = self._current(account)
        if row.limit_microusd != microusd:
            row.limit_microusd, row.is_warned = microusd, False
        if row.day > self._today() + 1:
            row.day = self._today()  # Lets the operator recover from a clock that was far ahead.
        self._store(account, row)
        self.needs_commit = True

    def follow_step(self, step_s: int) -> None:
        """Carries today's spending over to the new date, after the clock has jumped by `step_s`."""
        today, before = self._today(), (int(self.clock()) - step_s) // DAY_S
        for account, row in self._by_account.items():
            if row.day < before:
                row.day = min(row.day, today - 1)  # It was already out of date, and stays so.
            elif row.day != today + 1:  # After a short step back, midnight must not count twice.
                row.day = today
            self._changed.add(account)

    def put(self, account: str, row: DailySpend | None) -> None:
        """Replaces or deletes an account's row, when a ledger moves between nodes."""
        if row is None:
            self.close(account)
        else:
            self._store(account, row)

    def close(self, account: str) -> None:
        del self._reserved[account], self.held_remotely[account]
        if self._by_account.pop(account, None) is not None:
            self._changed.add(account)

    def limit_microusd(self, account: str) -> int | None:
        row = self._by_account.get(account)
        return None if row is None else row.limit_microusd

    def spent_microusd(self, account: str) -> int:
        """Returns the cost of an account's calls today, without those in flight."""
        return self._current(account).spent_microusd - self._reserved[account]

    def remaining_microusd(self, account: str) -> int | None:
        """Returns what calls may still reserve today: None if unlimited, negative if exceeded."""
        if (limit := self.limit_microusd(account)) is None:
            return None
        left = limit - self._current(account).spent_microusd - self.held_remotely[account]
        return without_withheld(left, self.withheld_microusd.get(account, 0))

    def unspent_microusd(self, account: str) -> int:
        """Returns the rest of an account's limit, including what calls and leases hold."""
        held = self._reserved[account] + self.held_remotely[account]
        return max(0, (self.remaining_microusd(account) or 0) + held)

    def day(self, account: str) -> int:
        """Returns the day towards which an account's calls count; see `DailySpend.day`."""
        return self._current(account).day

    def resets_in_s(self, account: str) -> float:
        """Returns the time until `resets_at`."""
        return (self.day(account) + 1) * DAY_S - self.clock()

    def resets_at(self, account: str) -> datetime:
        """Returns when an account's spending next returns to zero."""
        return datetime.fromtimestamp((self._current(account).day + 1) * DAY_S, UTC)

    def describe(self, account: str) -> str:
        """Names an account's limit, today's spending and the time of the next reset."""
        limit = format_daily_cost(self.limit_microusd(account) or 0)
        return (
            f"account {account!r} has spent {format_cost(self.spent_microusd(account))} of its "
            f"limit of {limit}, which resets at {self.resets_at(account):%Y-%m-%d %H:%M} UTC"
        )

    def reserve(self, account: str, microusd: int) -> None:
        """Counts a reservation. The caller must first check that it fits."""
        if microusd:
            row = self._current(account)
            row.spent_microusd += microusd
            self._reserved[account] += microusd
            self._store(account, row)

    def release(self, account: str, microusd: int) -> None:
        """Frees the unused part of a reservation."""
        self.reserve(account, -microusd)

    def spend(self, account: str, microusd: int) -> None:
        """Makes a part of a reservation final."""
        if microusd:
            self._current(account)  # After midnight, the new day must take the reservation first.
            self._reserved[account] -= microusd

    def correct(self, account: str, day: int, microusd: int) -> None:
        """Changes the cost of an earlier boot's calls, unless their day is over."""
        row = self._current(account)
        if account in self._by_account and row.day == day:
            row.spent_microusd += microusd
            self._store(account, row)

    def take_warning(self, account: str) -> str:
        """Returns a warning the first time in a day that an account is near its limit."""
        limit = self.limit_microusd(account)
        if limit is None or (row := self._current(account)).is_warned:
            return ""
        if self.spent_microusd(account) * 100 < limit * WARNING_PERCENT:
            return ""
        row.is_warned = True
        self._store(account, row)
        now = datetime.fromtimestamp(self.clock(), UTC)  # A finished job's status keeps the text.
        return f"as of {now:%Y-%m-%d %H:%M} UTC, {self.describe(account)}"

    def _today(self) -> int:
        return int(self.clock()) // DAY_S

    def _current(self, account: str) -> DailySpend:
        """Returns an account's row, after starting a new day if one is due."""
        today, row = self._today(), self._by_account.get(account)
        if row is None:
            return DailySpend(today)
        if today > row.day:
            row = DailySpend(today, row.limit_microusd, self._reserved[account])
            self._store(account, row)
        return row

    def _store(self, account: str, row: DailySpend) -> None:
        self._by_account[account] = row
        self._changed.add(account)
