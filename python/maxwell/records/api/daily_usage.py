"""Daily usage per account: the models, and a reader for the state database.

Days are in UTC. The daemon writes the rows (`maxwell.node.storage.usage`). Readers see the last
commit, even while the daemon is running.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import NodeError
from maxwell.records.api.database_version import check_database_version

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import date
    from pathlib import Path

TABLE: Final = "usage"
HOSTED_PREFIX: Final = "hosted:"
"""Followed by a node name, identifies the usage of jobs that were billed to that node."""
_MAX_CHAR: Final = "\U0010ffff"
"""Sorts after every character that an account name can contain."""


class Used(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Usage counters, which only increase while processes run."""

    energy_uj: int = 0
    """Metered energy, including energy that the host used on the processes' behalf."""
    paid_credits: int = 0
    earned_credits: int = 0
    """Credits earned for results."""
    results: int = 0
    """Number of paid results."""
    ended: int = 0
    """Number of processes that exited, with any outcome. A job and its judge count as one."""
    cpu_ns: int = 0
    model_calls: int = 0
    model_cost_microusd: int = 0
    gpu_uj: int = 0
    """The portion of `energy_uj` that GPUs used."""
    unconfirmed_microusd: int = 0
    """The portion of `model_cost_microusd` that is assumed for calls with unknown usage."""
    unconfirmed_credits: int = 0
    """The portion of `paid_credits` that is assumed for those calls."""

    def add(self, values: Iterable[int]) -> None:
        """Adds one value to each counter, in field order. Earlier releases had fewer."""
        for name, value in zip(COUNTER_NAMES, values, strict=False):
            setattr(self, name, getattr(self, name) + value)

    @property
    def counters(self) -> tuple[int, ...]:
        """The counter values in field order."""
        return tuple(getattr(self, name) for name in COUNTER_NAMES)


COUNTER_NAMES: Final = Used.__struct_fields__


class UsageRow(Used, kw_only=True):
    """The stored usage of one account or grant on one day."""

    holder: str = ""
    """For a grant, the name of its holder."""
    payer: str = ""
    """For a grant, the account that funded it."""
    basic_income_credits: int = 0
    """Fees that the commons returned to the account; for a grant, to its `payer`."""


class AccountDay(UsageRow, kw_only=True, omit_defaults=False):
    """One account's usage on one day."""

    day: str
    """The UTC date, such as `2026-11-02`."""
    account: str
    node: str = ""
    """In a cluster, the node that holds the account."""
    reserved_credits: int = 0
    """Credits held for jobs that other nodes have not billed yet. Set only for today."""


_used: Final = msgspec.json.Decoder(UsageRow)
"""Created at import time for thread safety; see `maxwell.client.requests.decoder_of`."""


def usage_key(day: str, account: str) -> str:
    """Returns a row key that sorts by date."""
    return f"{day} {account}"


def split_usage_key(key: str) -> tuple[str, str]:
    day, _, account = key.partition(" ")
    return day, account


def read_daily_usage(
    database: Path, since: date | None = None, until: date | None = None
) -> list[AccountDay]:
    """Reads usage rows, sorted by date and account. The daemon may be running.

    `since` and `until` are optional inclusive bounds. A missing database has no rows.

    Raises:
        NodeError: MX2008 if the database cannot be read, MX2009 if a newer release wrote it.
    """
    import sqlite3

    if not database.exists():
        return []
    first = "" if since is None else since.isoformat()
    last = _MAX_CHAR if until is None else f"{until.isoformat()} {_MAX_CHAR}"
    query = f"SELECT key, value FROM {TABLE} WHERE key BETWEEN ? AND ? ORDER BY key"  # noqa: S608 - constant table name
    try:
        uri = f"{database.absolute().as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True)) as connection:
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            check_database_version(database, version)
            has_table = connection.execute(
                "SELECT 1 FROM sqlite_schema WHERE name = ?", (TABLE,)
            ).fetchone()
            rows = connection.execute(query, (first, last)).fetchall() if has_table else []
        return [_row(key, _used.decode(value)) for key, value in rows]
    except (sqlite3.Error, msgspec.MsgspecError) as error:
        raise NodeError(
            f"failed to read the state database {database}: {error}",
            code="MX2008",
            hint="specify the state directory that was passed to `maxwell up --state DIR`",
        ) from error


def _row(key: str, used: UsageRow) -> AccountDay:
    day, account = split_usage_key(key)
    return AccountDay(day=day, account=account, **msgspec.structs.asdict(used))
