"""Divides a ledger between a home that cannot reach the cluster and the node that adopts it.

Both compute the shares from the last replicated version, so they agree without communicating. The
home may spend its *share* of each balance and limit, and the adopter the rest, called the *floor*.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.market.grants.token import grant_of
from maxwell.node.replication.replica import OfflineShare
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.node.replication.replica import Replica
    from maxwell.records.energy_cost_pair import Amount

PINNED_PERCENT: Final = 50
"""The home's share of an account or grant that pays for a pinned job."""
IDLE_PERCENT: Final = 10
"""Its share of other accounts. It has none of other grants, which the adopter may revoke."""
SHARE_FIELDS: Final = (
    "balances/",
    "accounts/",
    "grants/",
    "allowances/",
    "daily/",
    "calls/",
    "pinned/",
    "batches/",
    "totals/",
)
"""The prefixes of the rows that the shares depend on."""


class Floor(msgspec.Struct, frozen=True, array_like=True):
    """The parts of a balance and its limits that an adopter may spend, and the home must leave."""

    credits: int
    limit_uj: int
    limit_microusd: int
    day: int
    """The day to which an account's `limit_microusd` applies."""
    later_microusd: int
    """Replaces `limit_microusd` on later days."""

    def microusd_on(self, day: int) -> int:
        return self.later_microusd if day > self.day else self.limit_microusd

    def at_least(self, other: Floor) -> Floor:
        """Returns a floor that holds whichever of two replicas is adopted."""
        day = max(self.day, other.day)
        return Floor(
            max(self.credits, other.credits),
            max(self.limit_uj, other.limit_uj),
            max(self.microusd_on(day), other.microusd_on(day)),
            day,
            max(self.later_microusd, other.later_microusd),
        )

    def plus(self, amount: Amount) -> Floor:
        """Returns the floor for an adopter that gets back `amount` of what remote calls hold."""
        return msgspec.structs.replace(
            self,
            credits=self.credits + amount.energy_uj,
            limit_microusd=self.limit_microusd + amount.cost_microusd,
            later_microusd=self.later_microusd + amount.cost_microusd,
        )


def total_key(batch: str) -> str:
    """Returns the name of the floor of a batch's total."""
    return f"{batch}/total"


def pinned_payers(replica: Replica) -> set[str]:
    """Returns the accounts, grants and sub-grants whose limits apply to pinned work."""
    payers = _pinned_accounts(replica)
    for account in list(payers):
        name = account
        while name in replica.allowances and (parent := replica.allowances[name].parent):
            payers.add(parent)
            name = parent
        if name in replica.grants:
            payers.add(replica.grants[name].payer)
    return payers


def _pinned_accounts(replica: Replica) -> set[str]:
    of_batches = {one.config.account for one in replica.batches.values() if not one.is_portable}
    return of_batches | {job.account for job in replica.pinned.values()}


def offline_shares(
    replica: Replica, names: Collection[str] | None = None
) -> dict[str, OfflineShare]:
    """Returns the home's share of each account, grant and sub-grant, or of those in `names`."""
    # `roots` collects the accounts and root grants that get `PINNED_PERCENT`.
    roots = {grant_of(account) or account for account in _pinned_accounts(replica)}
    # A payer with `floor_credits` has only a dollar limit, and spends its funder's credits.
    grants = [replica.grants[name] for name in roots if name in replica.grants]
    roots |= {grant.payer for grant in grants if grant.floor_credits is not None}
    accounts = [replica.accounts[name] for name in roots if name in replica.accounts]
    if any(account.floor_credits is not None for account in accounts):
        roots.add(DEFAULT_ACCOUNT)
    shares: dict[str, OfflineShare] = {}
    for name in replica.balances.keys() | replica.allowances.keys() if names is None else names:
        if name not in replica.balances and name not in replica.allowances:
            continue
        is_pinned = (grant_of(name) or name) in roots
        if is_pinned or not grant_of(name):
            percent = PINNED_PERCENT if is_pinned else IDLE_PERCENT
            credits, uj, microusd = (left * percent // 100 for left in _remaining(replica, name))
            payer = replica.grants[name].payer if name in replica.grants else ""
            daily = replica.daily.get(name)
            is_exhausted = daily is not None and daily.limit_microusd is not None and not microusd
            shares[name] = OfflineShare(credits, uj, microusd, payer, is_exhausted)
    return shares


def total_shares(replica: Replica) -> dict[str, int]:
    """Returns the home's share of each portable batch's total.

    It covers the calls that the home's jobs made after the last replicated version and before
    `OfflineGuard` paused them.
    """
    return {
        name: max(0, total.limit_microusd - total.spent_microusd) * IDLE_PERCENT // 100
        for name, total in replica.totals.items()
        if name in replica.batches and replica.batches[name].is_portable
    }


def floors(replica: Replica, names: Collection[str] | None = None) -> dict[str, Floor]:
    """Returns what remains of each account, grant and total without the home's share.

    `names` selects some of the accounts and grants.
    """
    found: dict[str, Floor] = {}
    for name, share in offline_shares(replica, names).items():
        credits, uj, microusd = _remaining(replica, name)
        daily = replica.daily.get(name)
        found[name] = Floor(
            credits - share.credits,
            uj - share.limit_uj,
            microusd - share.limit_microusd,
            daily.day if daily else 0,
            (daily.limit_microusd or 0 if daily else microusd) - share.limit_microusd,
        )
    for batch, share_microusd in total_shares(replica).items():
        total = replica.totals[batch]
        microusd = total.limit_microusd - total.spent_microusd - share_microusd
        for row in replica.calls.values():
            if row.batch == batch and row.lost_day is None:
                microusd -= row.held.cost_microusd
        found[total_key(batch)] = Floor(0, 0, microusd, 0, microusd)
    return found


def _remaining(replica: Replica, name: str) -> tuple[int, int, int]:
    """Returns a balance, and the rest of its energy and dollar limits, or 0 where it has none."""
    uj = microusd = 0
    if allowance := replica.allowances.get(name):
        uj = (allowance.energy_uj or 0) - allowance.drawn_uj
        microusd = (allowance.cost_microusd or 0) - allowance.spent_microusd
    elif daily := replica.daily.get(name):
        microusd = (daily.limit_microusd or 0) - daily.spent_microusd
    credits = replica.balances.get(name, 0)
    for row in () if allowance else replica.calls.values():  # Only accounts pay remote calls.
        if row.payer == name:
            credits -= row.held.energy_uj
            microusd -= row.held.cost_microusd if row.lost_day is None else 0
    return max(0, credits), max(0, uj), max(0, microusd)
