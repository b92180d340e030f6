"""The dollar limits that jobs share: grants, a daily limit and a batch's total."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.records.call_approvals import PayerLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.market.ledger import Ledger

KNOWN_MICROUSD_MAX: Final = 1 << 49
"""A larger rest stands for a limit that another node has yet to report."""
_UNKNOWN: Final = PayerLimit(2 * KNOWN_MICROUSD_MAX)


class PayerLimits(Protocol):
    """Counts one job's model calls against those limits, named `total`, `daily` and `grant`."""

    def remaining_microusd(self) -> Mapping[str, int | None]:
        """Returns what calls may still reserve under each limit; None if it is not set."""
        ...

    def total_excess_microusd(self, reserved: int) -> int:
        """Returns how far settled calls have exceeded the batch's total, as far as is known.

        `reserved` is what the job itself holds.
        """
        ...

    def queues(self) -> dict[str, Callable[[], int | None]]:
        """Returns the rest of each limit at which this node's calls queue, by a unique name."""
        ...

    def describe(self, blocker: str) -> str:
        """Describes the batch's total or the daily limit; empty for other limits."""
        ...

    def take_warning(self) -> str:
        """Returns a warning for the first process that finds its account near the daily limit."""
        ...

    def reserve(self, microusd: int) -> None:
        """Counts a reservation, or frees one if it is negative."""
        ...

    def spend(self, microusd: int) -> None:
        """Makes a part of a reservation final."""
        ...


class LedgerLimits:
    """The `PayerLimits` of an account or grant in this node's ledger."""

    def __init__(self, ledger: Ledger, account: str, batch: str) -> None:
        self._grants = ledger.grants
        self._daily = ledger.daily_limits
        self._totals = ledger.batch_totals
        self._account, self._payer, self._batch = account, ledger.grants.payer_of(account), batch

    def remaining_microusd(self) -> Mapping[str, int | None]:
        return {
            "total": self._totals.remaining_microusd(self._batch),
            "daily": self._daily.remaining_microusd(self._payer),
            "grant": self._grants.remaining_microusd(self._account),
        }

    def total_excess_microusd(self, reserved: int) -> int:
        del reserved
        limit = self._totals.limit_microusd(self._batch)
        return 0 if limit is None else max(0, self._totals.spent_microusd(self._batch) - limit)

    def queues(self) -> dict[str, Callable[[], int | None]]:
        grants = self._grants
        found: dict[str, Callable[[], int | None]] = {
            name: partial(grants.own_remaining_microusd, name)
            for name in grants.ancestry(self._account)
        }
        # The operator can set a daily limit later.
        found[f"{self._payer}/day"] = partial(self._daily.remaining_microusd, self._payer)
        if self._totals.remaining_microusd(self._batch) is not None:
            found[f"{self._batch}/total"] = partial(self._totals.remaining_microusd, self._batch)
        return found

    def describe(self, blocker: str) -> str:
        if blocker == "total":
            return self._totals.describe(self._batch)
        return self._daily.describe(self._payer) if blocker == "daily" else ""

    def take_warning(self) -> str:
        return self._daily.take_warning(self._payer)

    def reserve(self, microusd: int) -> None:
        self._grants.release_cost(self._account, -microusd)
        self._daily.reserve(self._payer, microusd)
        self._totals.reserve(self._batch, microusd)

    def spend(self, microusd: int) -> None:
        self._daily.spend(self._payer, microusd)
        self._totals.spend(self._batch, microusd)


class RemoteLimits:
    """The `PayerLimits` of an account on another node, as of that node's latest answer.

    That node enforces them. Its answer has a ceiling for each limit, up to which the job may spend
    and reserve in all. Before the first answer, an account that `is_limited` has `_UNKNOWN`.

    If the job `is_soft`, other jobs' reservations do not count here. They may overdraw the total,
    which must not undo the approval of a call.
    """

    def __init__(self, *, is_limited: bool, is_soft: bool = False) -> None:
        self._is_soft = is_soft
        self.limits: Mapping[str, PayerLimit] = {"daily": _UNKNOWN} if is_limited else {}
        self._counted_microusd = 0  # What the job has spent or reserved under `limits`.

    def remaining_microusd(self) -> Mapping[str, int | None]:
        counted = self._counted_microusd
        rooms = {kind: limit.ceiling_microusd - counted for kind, limit in self.limits.items()}
        if self._is_soft and "total" in rooms:
            rooms["total"] += self.limits["total"].held_elsewhere_microusd
        return rooms

    def total_excess_microusd(self, reserved: int) -> int:
        room = self.remaining_microusd().get("total")
        return 0 if room is None else max(0, -room - reserved)

    def queues(self) -> dict[str, Callable[[], int | None]]:
        return {}

    def describe(self, blocker: str) -> str:
        return self.limits.get(blocker, _UNKNOWN).text

    def take_warning(self) -> str:
        return ""

    def reserve(self, microusd: int) -> None:
        self._counted_microusd += microusd

    def spend(self, microusd: int) -> None:
        del microusd
