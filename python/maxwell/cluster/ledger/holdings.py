"""Keeps the ledgers in this node's engine and their replicas in step. Calls must not overlap.

Each node is the *home* of one ledger, which it calls `OWN`. While it is away, a peer adopts that.
A replica's `Head` in NATS names the holder. Copies are compared by `lineage` (a random ID), then by
`term` (which counts claims), then by `sequence` (which counts exports from the engine).

A home that is cut off goes on changing its copy, while an adopter changes the replica. The head
therefore keeps the version at which they parted (`bases`), from which the home later merges both.

A ledger in `held` enters `heads` by `resume` if the engine's copy `is_current`, and otherwise by
`claim`. Only then does `flush` replicate it. A failed write empties `heads`, and this starts over.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.cluster.jobs.error_boundary import log
from maxwell.node.http.grant_auth import ADOPTED_ISSUERS
from maxwell.node.rpc import ledger_messages as rpc
from maxwell.node.rpc.ledger_messages import OWN, Holding, Rows

if TYPE_CHECKING:
    from maxwell.cluster.ledger.store import Head, LedgerStore
    from maxwell.node.http.engine_client import EngineClient


class Holdings:
    """Claims, writes and releases ledgers.

    Attributes:
        store: set once NATS is connected.
        held: the ledgers in the engine, by home.
        heads: the heads that this node has written in `epoch`, by home.
        epoch: this node's lease generation.
        losses: counts the times that unreplicated changes may have been discarded.
    """

    store: LedgerStore

    def __init__(self, name: str, engine: EngineClient) -> None:
        self._name = name
        self._engine = engine
        self.held: dict[str, Holding] = {}
        self.heads: dict[str, Head] = {}
        self.epoch = 0
        self.losses = 0
        self._has_lost_export = False
        """Whether the engine may have taken changes for a reply that then failed."""
        self._has_unconfirmed_move = False
        """Whether the engine may have imported or dropped a ledger for such a reply."""

    async def request(self, operation: rpc.LedgerOperation) -> dict[str, Rows]:
        """Sends a request to the engine, and updates `held`."""
        result = await self._engine.request(operation, rpc.Ledgers)
        self.held = result.holdings
        ADOPTED_ISSUERS[:] = result.issuers
        return result.rows

    async def confirm_move(self) -> None:
        """Learns whether an import or a drop has taken effect although its request failed."""
        if not self._has_unconfirmed_move:
            return
        await self.request(rpc.ListHoldings())
        self._has_unconfirmed_move = False
        for home in self.heads.keys() - self.held.keys():
            del self.heads[home]  # Its home claims the replica; see `Takeover._has_forgotten`.
            self.losses += 1

    async def _move(self, operation: rpc.ImportLedger | rpc.DropLedger) -> dict[str, Rows]:
        self._has_unconfirmed_move = True
        rows = await self.request(operation)
        self._has_unconfirmed_move = False
        return rows

    def key_of(self, home: str) -> str:
        """Returns the name under which a ledger is stored."""
        return home or self.held[OWN].name or self._name

    def is_current(self, home: str, head: Head) -> bool:
        """Returns whether the engine's ledger has everything that the replica has."""
        ours = self.held[home]
        if not head.revision:  # No replica exists.
            return True
        if ours.is_restored or ours.lineage != head.lineage:
            return False
        if ours.term != head.term:
            return ours.term > head.term  # NATS was rolled back.
        is_ours = head.is_home if home == OWN else head.holder == self._name
        return is_ours and ours.sequence >= head.version.sequence

    async def resume(self, home: str, head: Head) -> None:
        """Replaces a replica with a snapshot of the engine's ledger, which must be current."""
        ours, key = self.held[home], self.key_of(home)
        if home == OWN and key != self._name:  # The node was renamed.
            await self._write(home, head, {}, is_snapshot=True)
            await self.request(rpc.SetHolding(OWN, Holding()))
            return
        if not ours.term or ours.is_restored:
            first = Holding(key, ours.lineage or secrets.token_hex(8), ours.term or 1)
            await self.request(rpc.SetHolding(home, first))
        await self.flush({home: head})

    async def claim(self, home: str, head: Head, *, is_removed: bool = False) -> None:
        """Imports a ledger whose holder is down, after a write of the head that locks it out.

        A claim from the home keeps the home's last version in `bases`, under its term. For example,
        an adopter claims a head of term 3, and writes term 4 with `bases[3]`. The home returns with
        a copy of term 3, claims term 5, and merges both copies from `bases[3]`. The replica
        replaces a copy that was restored from a backup, or that has no base or is older than it.
        """
        key = self.key_of(home)
        bases = head.bases | {head.term: head.version} if head.is_home else head.bases
        rows = await self.store.read(key, head.version)
        ours = self.held.get(home, Holding())
        base: Rows | None = None  # The version from which a three-way merge starts, if any.
        if not ours.is_restored:
            if ours.lineage != head.lineage:
                base = {}  # The two ledgers are unrelated, so they have no rows in common.
            elif ours.term in bases and bases[ours.term].sequence <= ours.sequence:
                base = await self.store.read(key, bases[ours.term])
        # An earlier try in this epoch may have claimed the head already, without the import.
        if (head.holder, head.epoch) != (self._name, self.epoch) or head.term == ours.term:
            claimed = replace(self._signed(home, head), term=head.term + 1, bases=bases)
            head = await self.store.commit(key, head, claimed)
        holding = Holding(
            key, head.lineage, head.term, head.version.sequence, is_removed=is_removed
        )
        self.losses += home == OWN
        await self._move(rpc.ImportLedger(home, holding, rows, base, head.version.writer))
        if self.held.get(home) == holding:  # Otherwise, some jobs have to exit first.
            log(f"took over the accounts of node {home}" if home else "took back its accounts")
            await self.resume(home, head)

    async def release(self, home: str) -> None:
        """Hands an adopted ledger back, once the jobs that it pays for here have exited."""
        rows = await self._move(rpc.DropLedger(home))
        if home in self.held:
            return
        head = self.heads.pop(home)
        try:
            version = await self.store.snapshot(home, rows[home])
            await self.store.commit(home, head, replace(head, holder="", version=version))
        except BaseException:
            self.losses += 1
            raise
        log(f"returned the accounts of node {home}")

    async def give_up_own(self) -> None:
        """Lets a peer claim this node's ledger. The engine may spend only a fixed part."""
        await self.flush()
        head = self.heads.pop(OWN)
        await self.request(rpc.ConfirmLedgers(list(self.heads), self.epoch))
        await self.store.commit(self.key_of(OWN), head, replace(head, holder=""))
        log("gave up its accounts until it has recovered")

    async def discard(self, home: str) -> None:
        """Removes an adopted ledger that is not current."""
        self.losses += 1
        await self._move(rpc.DropLedger(home))

    async def flush(self, resumed: dict[str, Head] | None = None) -> None:
        """Replicates the engine's changes, and snapshots of the `resumed` ledgers."""
        snapshots = [home for home, head in self.heads.items() if head.version.needs_snapshot]
        if self._has_lost_export:
            snapshots = list(self.heads)
        snapshots += resumed or ()
        heads = self.heads | (resumed or {})
        self._has_lost_export = True
        rows = await self.request(rpc.ExportLedgers(snapshots))
        self._has_lost_export = False
        await self._store(heads, rows, snapshots)
        await self.request(rpc.ConfirmLedgers(list(heads), self.epoch))

    async def finish(self, final: rpc.Ledgers) -> None:
        """Replicates the last export of an engine that has stopped."""
        self.held = final.holdings
        await self._store(self.heads, final.rows, [])

    async def _store(
        self, heads: dict[str, Head], rows: dict[str, Rows], snapshots: list[str]
    ) -> None:
        try:
            for home in heads.keys() & rows.keys():
                is_snapshot = home in snapshots
                heads[home] = await self._write(
                    home, heads[home], rows[home], is_snapshot=is_snapshot
                )
        except BaseException:
            self.heads = {}  # The exported changes are gone, so every ledger needs a snapshot.
            raise
        self.heads = heads

    async def _write(self, home: str, head: Head, rows: Rows, *, is_snapshot: bool) -> Head:
        ours, key = self.held[home], self.key_of(home)
        if is_snapshot:
            version = await self.store.snapshot(key, rows)
        else:
            version = await self.store.append(key, head.version, rows)
        written = replace(
            self._signed(home, head),
            lineage=ours.lineage,
            term=ours.term,
            version=replace(version, sequence=ours.sequence, writer=self._name),
            bases={} if home == OWN else head.bases,
        )
        return await self.store.commit(key, head, written)

    def _signed(self, home: str, head: Head) -> Head:
        return replace(head, holder=self._name, epoch=self.epoch, is_home=home == OWN)
