"""RPC messages that replicate ledgers. A `home` is a peer's name, or `OWN` for this node."""

from __future__ import annotations

from typing import Final

import msgspec

OWN: Final = ""

type Rows = dict[str, bytes]
"""The encoded rows of one home's ledger. In a set of changes, an empty value is a deletion."""


class Holding(msgspec.Struct, frozen=True):
    """Identifies the version of a home's ledger that this node holds."""

    name: str = ""
    """The node name under which the ledger is replicated; empty if it never was."""
    lineage: str = ""
    """A random ID that distinguishes unrelated ledgers with the same name."""
    term: int = 0
    """Incremented whenever a node claims the ledger."""
    sequence: int = 0
    """Incremented with each export. A database with a lower one than the replica is outdated."""
    is_restored: bool = False
    """Whether the database came from a backup and has not been compared with the replica."""
    is_removed: bool = False
    """Whether the home was removed from the cluster, so that nothing is withheld for it."""


class ListHoldings(msgspec.Struct, frozen=True, tag="holdings"):
    """Lists the ledgers that this node holds."""


class SetHolding(msgspec.Struct, frozen=True, tag="set_holding"):
    """Records a ledger's version without changing its rows."""

    home: str
    holding: Holding


class ExportLedgers(msgspec.Struct, frozen=True, tag="export_ledgers"):
    """Takes the changes since the previous export, and all rows of the homes in `snapshots`."""

    snapshots: list[str]


class ConfirmLedgers(msgspec.Struct, frozen=True, tag="confirm_ledgers"):
    """Reports that the last export of `homes` was stored under the lease generation `epoch`."""

    homes: list[str]
    epoch: int


class ImportLedger(msgspec.Struct, frozen=True, tag="import_ledger"):
    """Applies the difference between `base` and `rows`. Without a base, `rows` replace the ledger.

    If jobs have to exit first, the engine kills them and leaves the holding unchanged.
    """

    home: str
    holding: Holding
    rows: Rows
    base: Rows | None
    source: str
    """The node that wrote `rows`."""


class DropLedger(msgspec.Struct, frozen=True, tag="drop_ledger"):
    """Removes a peer's ledger and returns all its rows. Jobs are handled as in `ImportLedger`."""

    home: str


LedgerOperation = (
    ListHoldings | SetHolding | ExportLedgers | ConfirmLedgers | ImportLedger | DropLedger
)


class Ledgers(msgspec.Struct, frozen=True, tag="ledgers"):
    """The response to every ledger operation."""

    holdings: dict[str, Holding]
    rows: dict[str, Rows]
    issuers: list[str]
    """The public keys of the other nodes that signed grants in these ledgers."""


class LedgerChanged(msgspec.Struct, frozen=True, tag="ledger_changed"):
    """Reports the first change since the last export."""

    final: Ledgers | None = None
    """The last export of an engine that is shutting down."""
    is_awaited: bool = False
    """Whether a model call waits for the next export."""


def apply_changes(rows: Rows, changes: Rows) -> None:
    """Updates `rows` in place."""
    for key, value in changes.items():
        if value:
            rows[key] = value
        else:
            rows.pop(key, None)
