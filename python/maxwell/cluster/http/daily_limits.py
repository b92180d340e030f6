"""Applies a daily limit or a batch's total to the commands that may run on other nodes.

Nodes before `PAYER_SCHEMA` do not ask the home node before a model call, so a mixed cluster pins
those commands. Modules call no hosted models, so they may run anywhere.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.cluster.core.state_schema import PAYER_SCHEMA
from maxwell.errors import ConfigError, NodeError

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member


def portable_commands(member: Member, home: str) -> list[JobRow]:
    """Returns the unfinished commands that `home` pays for and whose calls it may not count."""
    return [
        row
        for row in member.reconciler.unsettled.values()
        if row.home == home
        and row.state != "ended"
        and (row.folder or row.vm is not None)
        and row.schema < PAYER_SCHEMA
    ]


def check_can_limit(member: Member, home: str, account: str) -> None:
    """Raises `NodeError` (MX2005) if a job of the account could escape a new daily limit."""
    for row in portable_commands(member, home):
        if row.account == account:
            raise NodeError(
                f"cannot set a daily limit on account {account!r}: job {row.name!r} may run on "
                "another node without counting against it, since it predates the cluster's upgrade",
                code="MX2005",
                hint="wait for the job to exit, or stop it with `maxwell kill`",
            )


def announce_limit(member: Member, home: str, account: str, *, is_limited: bool) -> None:
    """Tells the next attempts of an account's commands whether it has a daily limit."""
    for row in member.reconciler.unsettled.values():
        is_affected = (row.home, row.account) == (home, account) and row.folder
        if is_affected and row.schema >= PAYER_SCHEMA and row.has_daily_limit != is_limited:
            member.reconciler.amend(row.name, row.id, partial(replace, has_daily_limit=is_limited))
    member.wake()


def stays_home_text(limit: str, home: str) -> str:
    """Explains why a command is pinned. `limit` says who has which limit."""
    return f"{limit}, so its commands run only on node {home} until every node is upgraded"


def forwarded_command_error(limit: str, home: str) -> ConfigError:
    """Returns the error for a command that was submitted on another node than `home`."""
    return ConfigError(
        stays_home_text(limit, home), code="MX1009", hint=f"submit the job on node {home}"
    )
