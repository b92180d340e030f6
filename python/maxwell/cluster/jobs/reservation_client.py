"""Obtains shares of reservations from the engine, and refunds those that nothing refers to.

A *share*, named `RESERVATION.k`, is the credits that are set aside for one attempt on a peer. A
batch reserves a *range* of shares ahead, which it gives back when its account runs short.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError
from maxwell.node.rpc.batch_messages import Bill, ExtendGrant, ListShares, Reserve, Settle, Shares
from maxwell.node.services.reservations import SHARES_MAX
from maxwell.util.coalescer import Coalescer

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient

SWEEP_INTERVAL_MS: Final = 10_000
"""A share is refunded if two sweeps in a row find it unused. A write times out in half of this."""
SWEEP_MS_PER_JOB: Final = 20
"""Lengthens the interval on a node with many jobs, which bounds the cost of listing shares."""
IN_TRANSIT_MS: Final = 30_000
"""The time for a new share to reach its job's row, which is longer than a registration may take."""
INSUFFICIENT_FUNDS: Final = "MX1301"


class ReservationClient:
    """The API process's side of `maxwell.node.services.reservations`.

    Attributes:
        starting_credits: the funds of the jobs that are starting on their home node, by account.
    """

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._settlements = Coalescer(self._settle)
        self._groups = Coalescer(self._reserve_group, SHARES_MAX)
        self.starting_credits: Counter[str] = Counter()
        self._ranges: dict[str, tuple[JobRow, list[str]]] = {}
        """Each batch's template and the shares that it has reserved ahead, by template ID."""
        self._issued_ms: dict[str, int] = {}  # When each recent share was handed out.
        self._sweeps: dict[str, tuple[int, set[str]]] = {}
        """The time of each home's last sweep, and the unused shares that it found."""

    async def reserve(self, account: str, credits: int) -> str:
        """Returns a share for one attempt, or raises MX1301 if the balance is too low."""
        return self._issue((await self._reserve(account, credits))[0])

    async def reserve_with_others(self, account: str, credits: int) -> str:
        """Like `reserve`, but concurrent calls share a reservation, of which a node has few."""
        found: list[str] = []
        await self._groups.add((account, credits), [found])
        return found[0] if found else await self.reserve(account, credits)

    async def _reserve_group(self, key: tuple[str, int], results: list[list[str]]) -> None:
        shares = await self._reserve(*key, len(results))
        for found, share in zip(results, shares, strict=False):
            found.append(self._issue(share))

    async def take(self, template: JobRow, count: int, ahead: int) -> str:
        """Returns a batch's next share. `count` and `ahead` size a new range; see `Reserve`."""
        _, shares = self._ranges.setdefault(template.id, (template, []))
        if not shares:
            account = self._member.reconciler.account_of(template)
            shares += await self._reserve(account, template.funds, count, ahead)
        return self._issue(shares.pop())

    async def release_range(self, template: JobRow) -> None:
        """Refunds the shares that a batch has not used."""
        await self.release(self._ranges.pop(template.id, (template, ()))[1])

    async def _reserve(
        self, account: str, credits: int, count: int = 1, ahead: int = 0
    ) -> list[str]:
        while True:
            request = Reserve(account, credits, count, ahead, self.starting_credits[account])
            try:
                return list((await self._engine.request(request, Shares)).credits)
            except MaxwellError as error:
                if error.code != INSUFFICIENT_FUNDS or not await self._reclaim(account):
                    raise

    async def _reclaim(self, account: str) -> bool:
        """Refunds what an account's batches have reserved ahead; returns whether there was any."""
        unused: list[str] = []
        for template, shares in self._ranges.values():
            if self._member.reconciler.account_of(template) == account:
                unused += shares
                shares.clear()
        await self.release(unused)
        return bool(unused)

    def _issue(self, share: str) -> str:
        self._issued_ms[share] = self._member.now_ms()
        return share

    async def is_open(self, share: str) -> bool:
        """Returns whether a share is unsettled. Rows can be older than the latest bill."""
        return bool((await self._engine.request(ExtendGrant(share, 0, 0), Shares)).credits)

    async def release(self, shares: Iterable[str]) -> None:
        """Refunds unused shares. If another node holds them now, its sweep does that."""
        await self.settle(self._member.name, [Bill(share, 0) for share in shares])

    async def settle(self, home: str, bills: list[Bill]) -> None:
        """Pays bills, in one transaction with those that arrive at the same time."""
        if bills:
            await self._settlements.add(self._engine_name(home), bills)

    async def _settle(self, home: str, bills: list[Bill]) -> None:
        await self._engine.request(Settle(bills, home), Shares)

    def _engine_name(self, home: str) -> str:
        return "" if home == self._member.name else home

    def keep_only(self, homes: set[str]) -> None:
        """Forgets the shares of all other homes, because their next holder refunds them."""
        self._ranges = {id_: held for id_, held in self._ranges.items() if held[0].home in homes}
        self._sweeps = {home: sweep for home, sweep in self._sweeps.items() if home in homes}

    def is_sweep_due(self, home: str) -> bool:
        jobs, last = len(self._member.reconciler.unsettled), self._sweeps.get(home)
        interval_ms = max(SWEEP_INTERVAL_MS, SWEEP_MS_PER_JOB * jobs)
        return last is None or self._member.now_ms() - last[0] >= interval_ms

    async def sweep(self, home: str, pending: Iterable[str]) -> None:
        """Refunds the shares that a crash or takeover left behind. Check `is_sweep_due` first.

        A share is unused if it is in no row or range, is not new, and is not `pending` a write to a
        row. It is then a *suspect*, and is refunded if the next sweep finds it unused again. The
        cache must have all of the home's rows.
        """
        now_ms = self._member.now_ms()
        swept_ms, suspects = self._sweeps.get(home, (None, set[str]()))
        ranges = [shares for template, shares in self._ranges.values() if template.home == home]
        ahead = {share for shares in ranges for share in shares}
        listing = await self._engine.request(ListShares(self._engine_name(home)), Shares)
        revoked = ahead - listing.credits.keys()  # The engine no longer has these.
        for shares in ranges:
            shares[:] = (share for share in shares if share not in revoked)
        used = self._shares_in_rows(home)
        self._issued_ms = {
            s: ms for s, ms in self._issued_ms.items() if now_ms - ms < IN_TRANSIT_MS
        }
        unused = listing.credits.keys() - {*used, *ahead, *pending, *self._issued_ms}
        if home != self._member.name and home in self._member.reconciler.members:
            # A home that is cut off may have sent the row of a single job, which can still arrive.
            sizes = Counter(share.partition(".")[0] for share in listing.credits)
            unused -= {f"{id_}.0" for id_, size in sizes.items() if size == 1}
        self._sweeps[home] = (self._member.now_ms(), unused)
        # A write by a process that has died may have been stored after this one's first scan.
        if unused & suspects and await self._member.rows.scan_jobs():
            await self.release((unused & suspects) - self._shares_in_rows(home))
        if swept_ms is None:
            for share in used - listing.credits.keys():
                await self.is_open(share)  # Converts an old reservation before it expires.

    def _shares_in_rows(self, home: str) -> set[str]:
        rows = (row for row in self._member.reconciler.unsettled.values() if row.home == home)
        return {share for row in rows for share in _shares_of(row)}


def _shares_of(row: JobRow) -> list[str]:
    parts = (part for attempt in row.lives for part in (attempt, *attempt.gifts))
    return [*row.grants, *(part.grant for part in parts)]
