"""Combines the changes that a home and its adopter made after their last common version.

`base` is that common version, `ours` is the ledger on this node, and `theirs` is the replica that
it imports. Balances and spending merge as `ours + theirs - base`: if we spent 30 of 100 credits and
they spent 50, then 70 + 50 - 100 = 20 remain. A changed setting prevails over an unchanged one.

The exception is what a ledger records for jobs on other nodes: *reservations* (grants that hold
their credits), `calls` and the `billed` part of its usage. Those nodes repeat a request until it is
replicated, so only `theirs` counts. What `ours` alone has is undone, or it would be paid twice.
"""

from __future__ import annotations

from collections import Counter
from datetime import date, timedelta
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.market.grants.token import PREFIX, grant_of
from maxwell.node.replication.old_replicas import clamp_unconfirmed
from maxwell.node.replication.replica import Replica
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.key_conversations import grant_of_row
from maxwell.node.services.reservations import HOLDER
from maxwell.node.storage.state import RemoteCallsRow
from maxwell.records.api.daily_usage import UsageRow, split_usage_key, usage_key

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.node.storage.state import GrantRow


def merge(
    base: Replica, ours: Replica, theirs: Replica, in_use: Collection[str] = ()
) -> tuple[Replica, set[str]]:
    """Returns the merged accounts, grants and usage, and the accounts that were overdrawn.

    An overdraft is charged to a grant's payer and then to the default account. Accounts that are
    `in_use` stay open.
    """
    if not base.balances:  # The ledgers are unrelated, so no bill was sent to both.
        ours = replace(ours, billed={})
    merged = Replica(
        revoked=ours.revoked | theirs.revoked, billed=theirs.billed, calls=theirs.calls
    )
    _merge_grants(merged, base, ours, theirs)
    _merge_conversations(merged, base, ours, theirs)
    needed = {*in_use, *(grant.payer for grant in merged.grants.values())}
    for name, row in (theirs.accounts | ours.accounts).items():
        is_open = name in ours.accounts and name in theirs.accounts
        if is_open or name not in base.accounts or name in needed:  # Else a side has closed it.
            merged.accounts[name] = row
            if is_open and row.floor_credits == base.accounts.get(name, row).floor_credits:
                floor = theirs.accounts[name].floor_credits
                merged.accounts[name] = replace(row, floor_credits=floor)
    overdrawn = _merge_balances(merged, base, ours, theirs)
    for name in (ours.daily.keys() | theirs.daily.keys()) & merged.balances.keys():
        merged.daily[name] = _merge_daily(name, base, ours, theirs)
    _merge_usage(merged, base, ours, theirs)
    return merged, overdrawn


def merged_total(batch: str, base: Replica, ours: Replica, theirs: Replica) -> int:
    """Returns the micro-dollars that count against the total of one of their batches."""
    old, our, their = (
        side.totals[batch].spent_microusd
        if batch in side.totals
        and batch in side.batches
        and side.batches[batch].submitted_s == theirs.batches[batch].submitted_s
        else None
        for side in (base, ours, theirs)
    )
    if old is None or our is None:  # Without a common version, nothing can be added up.
        return max(their or 0, our or 0)
    for share, row in ours.calls.items():  # Undo the remote calls that only we have charged.
        if row.batch == batch:
            our -= row.charged_microusd - base.calls.get(share, RemoteCallsRow("")).charged_microusd
    return our + (their or 0) - old


def _is_reservation(name: str, row: GrantRow, ours: Replica) -> bool:
    """Returns whether a grant is a reservation. One in the old format has no `shares` to go by."""
    return row.holder == HOLDER and not ours.allowances.get(name, Allowance()).drawn_uj


def _higher(limit: int | None, other: int | None) -> int | None:  # A `limit` of None is unlimited.
    return None if limit is None else max(limit, other or 0)


def _merge_grants(merged: Replica, base: Replica, ours: Replica, theirs: Replica) -> None:
    for name, row in (ours.grants | theirs.grants).items():
        if not _is_reservation(name, row, ours):
            if name in ours.grants or name not in base.grants:  # Otherwise we have ended it.
                # Their `floor_credits` apply only if they have changed them.
                floor = row.floor_credits  # None if an old replica lacks it.
                if floor in (None, base.grants.get(name, row).floor_credits):
                    floor = ours.grants.get(name, row).floor_credits
                merged.grants[name] = replace(row, floor_credits=floor)
        elif name in theirs.grants:  # Only their reservations count.
            merged.grants[name], merged.allowances[name] = row, theirs.allowances[name]
            merged.revoked.pop(name.removeprefix(PREFIX), None)
    for name, allowance in (ours.allowances | theirs.allowances).items():
        if grant_of(name) not in merged.grants or name in merged.allowances:
            continue
        old, our = base.allowances.get(name, Allowance()), ours.allowances.get(name, Allowance())
        their = theirs.allowances.get(name, old)
        has_ended = name in base.grants and name not in theirs.grants
        merged.allowances[name] = replace(
            allowance,
            # Either side may have raised a limit.
            energy_uj=_higher(allowance.energy_uj, our.energy_uj),
            cost_microusd=_higher(allowance.cost_microusd, our.cost_microusd),
            drawn_uj=our.drawn_uj + max(0, their.drawn_uj - old.drawn_uj),
            spent_microusd=our.spent_microusd + max(0, their.spent_microusd - old.spent_microusd),
            unconfirmed_uj=our.unconfirmed_uj + max(0, their.unconfirmed_uj - old.unconfirmed_uj),
            unconfirmed_microusd=our.unconfirmed_microusd
            + max(0, their.unconfirmed_microusd - old.unconfirmed_microusd),
            is_revoked=our.is_revoked or their.is_revoked or has_ended,
        )


def _merge_conversations(merged: Replica, base: Replica, ours: Replica, theirs: Replica) -> None:
    for key, state in (ours.conversations | theirs.conversations).items():
        if grant_of_row(key) not in merged.grants:
            continue
        old, our = base.conversations.get(key), ours.conversations.get(key)
        # A cut-off node sends no further call of a conversation, so it can only correct a total.
        merged.conversations[key] = our if our is not None and state == old else state


def _merge_balances(merged: Replica, base: Replica, ours: Replica, theirs: Replica) -> set[str]:
    totals = Counter(ours.balances)
    totals.update(theirs.balances)
    totals.subtract(base.balances)
    # Refund the bills that only we have paid, because their senders repeat them.
    for key, row in ours.billed.items():
        replicated = base.billed.get(key, UsageRow())
        totals[split_usage_key(key)[1]] += row.paid_credits - replicated.paid_credits
    overdrawn: set[str] = set()
    for name, grant in (base.grants | ours.grants | theirs.grants).items():
        total = totals.pop(name, 0)
        if name in merged.grants:
            merged.balances[name] = max(0, total)
            if _is_reservation(name, grant, ours):
                merged.balances[name] = theirs.balances[name]
            elif total < 0:
                overdrawn.add(name)
        # An overdraft, or the rest of an ended grant, passes to the payer.
        totals[grant.payer] += total - merged.balances.get(name, 0)
    for name in merged.accounts:
        merged.balances[name] = max(0, totals[name])
        totals[name] -= merged.balances[name]
        if totals[name]:
            overdrawn.add(name)
    merged.balances[DEFAULT_ACCOUNT] = max(0, totals.total())  # With all that is left or owed.
    if totals.total() < 0:
        overdrawn.add(DEFAULT_ACCOUNT)
    return overdrawn


def _merge_daily(name: str, base: Replica, ours: Replica, theirs: Replica) -> DailySpend:
    """Adds their new spending to ours, without the bills that only we have paid.

    With $10 in the base, $14 in theirs, and $15 in ours of which $2 are such bills, the result is
    15 + (14 - 10) - 2 = $17. The limit is theirs if they have changed it, and otherwise ours.
    """
    rows = [side.daily.get(name, DailySpend(0)) for side in (base, ours, theirs)]
    old_row, our_row, their_row = rows
    day = max(our_row.day, their_row.day)  # Only the spending of the latest day counts.
    old, our, their = (row.spent_microusd * (row.day == day) for row in rows)
    key = usage_key(str(date(1970, 1, 1) + timedelta(day)), name)
    replicated = base.billed.get(key, UsageRow())
    our_bills, their_bills = (
        side.billed.get(key, replicated).model_cost_microusd - replicated.model_cost_microusd
        for side in (ours, theirs)
    )
    # Their spending falls only if they have corrected calls that were charged as unconfirmed.
    added = max(min(0, their_bills), their - old)
    latest = our_row if their_row.limit_microusd == old_row.limit_microusd else their_row
    return replace(latest, day=day, spent_microusd=our + added - our_bills)


def _merge_usage(merged: Replica, base: Replica, ours: Replica, theirs: Replica) -> None:
    empty = UsageRow()
    for key, labels in (ours.usage | theirs.usage).items():
        old, old_bills = base.usage.get(key, empty), base.billed.get(key, empty)
        row = replace(ours.usage.get(key, empty), holder=labels.holder, payer=labels.payer)
        their_change = theirs.usage.get(key, old), old
        # Add their change, and subtract the bills that only we have paid.
        for plus, minus in (their_change, (old_bills, ours.billed.get(key, old_bills))):
            if plus != minus:
                row.add(a - b for a, b in zip(plus.counters, minus.counters, strict=True))
                row.basic_income_credits += plus.basic_income_credits - minus.basic_income_credits
        clamp_unconfirmed(row)
        if key in ours.usage or any(row.counters) or row.basic_income_credits:
            merged.usage[key] = row
