"""Tracks the cost of each batch's model calls against its `total_spend_max`.

As with daily limits, a cost is counted when it is reserved, so a crash cannot cause undercounting.
For a call that may cost 10 and does cost 4, `reserve(10)` adds 10 to both `TotalSpend` and
`_reserved`. `reserve(-6)` frees 6 in both, and `spend(4)` takes the rest out of `_reserved` alone.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Mapping

_FIRST_PAYMENTS: Final = 32


class TotalSpend(msgspec.Struct):
    """The cost of a batch's completed calls, plus the reservations of the others."""

    spent_microusd: int = 0


@dataclass(slots=True)
class CostMeter:
    """The cost of a batch's calls on every node, whether or not it has a total. It is not stored.

    Attributes:
        earlier_microusd: what the batch had cost when this node took it up, as far as is known.
        paid_microusd: the cost of the calls that were settled since, also by running tasks.
        payments: the number of those calls, or of the reports in which other nodes stated them.
        first_call_microusd: the mean of the first payments, before prompts have grown.
        runaway_microusd: the cost from which a task's calls wait; see `daily_plan`.
    """

    earlier_microusd: int
    paid_microusd: int = 0
    payments: int = 0
    first_call_microusd: int = 0
    runaway_microusd: int | None = None

    @property
    def cost_microusd(self) -> int:
        return self.earlier_microusd + self.paid_microusd

    def include(self, ended_microusd: int) -> None:
        """Catches up with the batch's bill, which gains the tasks that a crash has interrupted."""
        self.earlier_microusd = max(self.earlier_microusd, ended_microusd - self.paid_microusd)


class BatchTotals:
    """The totals of the unfinished batches that have one, by name. Other names are unlimited.

    Only the spending is stored here. The limit is stored in the batch's template.

    Attributes:
        withheld_microusd: what an adopted batch leaves for calls that only its home knows of.
        meters: those of all the unfinished batches, which their owner adds and removes.
    """

    def __init__(self) -> None:
        self._by_batch: dict[str, TotalSpend] = {}
        self._limits_microusd: dict[str, int] = {}
        self._reserved: Counter[str] = Counter()  # The part of `TotalSpend` that may yet be freed.
        self._held_remotely: Counter[str] = Counter()  # This is not a part of `TotalSpend`.
        self._changed: set[str] = set()
        self.withheld_microusd: dict[str, int] = {}
        self.meters: Final[dict[str, CostMeter]] = {}

    def restore(self, rows: Mapping[str, TotalSpend]) -> None:
        """Loads the spending of a previous boot, whose open reservations count as spent.

        Each batch then needs `set_limit`.
        """
        self._by_batch = dict(rows)

    def take_changes(self) -> dict[str, TotalSpend | None]:
        """Returns the rows modified since the last call; None marks a deletion."""
        changed, self._changed = self._changed, set()
        return {batch: self._by_batch.get(batch) for batch in changed}

    def open(self, batch: str, limit_microusd: int, spent_microusd: int) -> None:
        """Starts limiting a batch. `spent_microusd` excludes this node's calls in flight."""
        self._by_batch[batch] = TotalSpend(spent_microusd + self._reserved[batch])
        self.set_limit(batch, limit_microusd)

    def set_limit(self, batch: str, limit_microusd: int) -> None:
        """Applies a total to a batch, unless it has been closed."""
        if batch in self._by_batch:
            self._limits_microusd[batch] = limit_microusd
            self._changed.add(batch)  # Its replica includes the limit.

    def close(self, batch: str) -> None:
        self._limits_microusd.pop(batch, None)
        if self._by_batch.pop(batch, None) is not None:
            self._changed.add(batch)

    def limit_microusd(self, batch: str) -> int | None:
        return self._limits_microusd.get(batch)

    def remaining_microusd(self, batch: str) -> int | None:
        """Returns what calls may still reserve: None if unlimited, negative if exceeded."""
        if (limit := self._limits_microusd.get(batch)) is None:
            return None
        held = self._held_remotely[batch] + self.withheld_microusd.get(batch, 0)
        return limit - self._by_batch[batch].spent_microusd - held

    def spent_microusd(self, batch: str) -> int:
        """Returns the cost of a batch's calls, without those in flight."""
        row = self._by_batch.get(batch)
        return 0 if row is None else row.spent_microusd - self._reserved[batch]

    def describe(self, batch: str) -> str:
        """Names a batch's total, and what it has spent."""
        spent = format_cost(self.spent_microusd(batch))
        limit = format_cost(self._limits_microusd[batch])
        return f"its batch has spent {spent} of --total-spend-max {limit}"

    def hold_remotely(self, batch: str, microusd: int) -> None:
        """Counts or frees what calls on other nodes hold. That is stored with their attempts."""
        self._held_remotely[batch] += microusd
        if not self._held_remotely[batch]:
            del self._held_remotely[batch]

    def held_microusd(self, batch: str) -> int:
        """Returns what calls in flight and leases hold, on any node."""
        return self._reserved[batch] + self._held_remotely[batch]

    def reserved_microusd(self, batch: str) -> int:
        """Returns what this node's calls in flight hold, even if their batch has finished."""
        return self._reserved[batch]

    def reserve(self, batch: str, microusd: int) -> None:
        """Counts a reservation, or frees one if it is negative."""
        self._count_reserved(batch, microusd)
        if microusd and (row := self._by_batch.get(batch)) is not None:
            row.spent_microusd += microusd
            self._changed.add(batch)

    def correct(self, batch: str, microusd: int) -> None:
        """Changes the cost of an earlier boot's calls."""
        self.reserve(batch, microusd)
        self.spend(batch, microusd)

    def spend(self, batch: str, microusd: int) -> None:
        """Makes a part of a reservation final."""
        self._count_reserved(batch, -microusd)
        if microusd and (meter := self.meters.get(batch)) is not None:
            meter.paid_microusd += microusd
            meter.payments += 1
            if meter.payments <= _FIRST_PAYMENTS:
                meter.first_call_microusd = meter.paid_microusd // meter.payments

    def is_runaway(self, batch: str, task_microusd: int) -> bool:
        """Returns whether a task has cost so much that its calls wait for other batches."""
        meter = self.meters.get(batch)
        if meter is None or meter.runaway_microusd is None:
            return False
        return task_microusd >= meter.runaway_microusd

    def _count_reserved(self, batch: str, microusd: int) -> None:
        if batch:
            self._reserved[batch] += microusd
            if not self._reserved[batch]:
                del self._reserved[batch]
