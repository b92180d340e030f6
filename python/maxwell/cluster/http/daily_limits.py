"""Records a changed daily limit in the rows of commands. Modules call no hosted models."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from maxwell.cluster.member import Member


def announce_limit(member: Member, home: str, account: str, *, is_limited: bool) -> None:
    """Tells the next attempts of an account's commands whether it has a daily limit."""
    for row in member.reconciler.unsettled.values():
        is_affected = (row.home, row.account) == (home, account) and row.folder
        if is_affected and row.has_daily_limit != is_limited:
            member.reconciler.amend(row.name, row.id, partial(replace, has_daily_limit=is_limited))
    member.wake()
