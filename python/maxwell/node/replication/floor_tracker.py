"""Follows the replication of this node's own ledger, to know what an adopter may spend of it.

A *floor* is the part of a balance or limit that belongs to an adopter, and that this node must
leave untouched while it is offline. An adopter derives it from the replica that it finds. That may
be any version since the last confirmed export, so the highest of their floors applies.

`on_export` adds a possible version, and `on_confirmed` leaves only the latest. Floors are keyed by
account, grant or total. A missing name has no share at all, so an empty table forbids all spending,
whereas None in place of a table means that it does not apply.

For example, an account with a pinned job is confirmed at 100 credits, so its floor is 50. It spends
40 and exports a balance of 60, whose floor is 30. The floor stays 50 until `on_confirmed`, because
an adopter may still find the first version. It is 30 from then on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.node.replication.offline_shares import (
    SHARE_FIELDS,
    Floor,
    floors,
    pinned_payers,
    total_key,
)
from maxwell.node.replication.replica import Replica, with_changes
from maxwell.node.storage.state import SINGLETON_KEY
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.node.rpc.ledger_messages import Rows
    from maxwell.node.storage.database import Table

_CALLS_KEY: Final = "calls"


class FloorTracker:
    """Keeps the versions that an adopter may find, and derives two kinds of floor from them.

    A floor holds whether or not unconfirmed exports have arrived.

    `current` is for `OfflineGuard` to pause jobs, and `for_calls` is for admitting model calls. The
    latter is higher by the funds *released* here, such as a hold that ended unspent. An earlier
    replica still shows those as held, so an adopter could release and spend them too.

    After a restart, the ledger may be ahead of its replica, so floors derived from it may be too
    low. Calls then need a floor that `_store` has saved. It saves every floor while the node is
    offline, and otherwise only those that the calls of pinned jobs and keys have used.
    """

    def __init__(self, table: Table[str, dict[str, Floor]]) -> None:
        self._table = table
        self._stored = table.load()
        self._is_offline = SINGLETON_KEY in self._stored  # That row has all `current` floors.
        self._latest = Replica()  # The version that the latest export produces.
        self._replicas: list[Replica] = []
        """The last two versions that an adopter may find."""
        self._earlier = self._stored.get(SINGLETON_KEY)
        """The highest floors of any versions before `_replicas` that an adopter may find."""
        self._recovered: dict[str, Floor] | None = self._stored.get(_CALLS_KEY, {})
        """The only floors that calls may use until the next confirmation; None after it."""
        self._all: dict[str, Floor] | None = None  # The cached result of `current`.
        self._used: dict[str, Floor | None] = dict(self._recovered)
        """Caches `_derive_for_calls` for each name about which a call has asked."""
        self._kept = set(self._recovered)
        """The names in `_used` whose floors are stored even while the node is connected."""
        self._released: dict[str, Amount] = {}
        """The funds that have become free here since the latest export."""
        self._released_before_export: dict[str, Amount] = {}
        """The released funds that the latest export includes, but older versions may not."""

    def start(self, rows: Rows) -> None:
        """Starts from `rows` as the replica. Without rows, this node may spend nothing offline."""
        self._latest = with_changes(Replica(), _relevant(rows))
        if not rows:
            self._earlier, self._recovered = {}, {}
        elif not self._is_offline:
            self._earlier = floors(self._latest) | (self._recovered or {})
        self._refresh(self._used)

    def current(self) -> dict[str, Floor]:
        """Returns the floor of each account, grant and total of which this node has a share."""
        if self._all is None:
            self._all = _highest(self._earlier, self._replicas) or {}
        return self._all

    def for_calls(self, name: str) -> Floor | None:
        """Returns the floor for model calls, or None if they have no share."""
        if name not in self._used:  # This only extends the cache; `_higher` combines versions.
            self._used |= self._derive_for_calls([name])
        floor = self._used[name]
        if floor is not None and name in self._released:
            return floor.plus(self._released[name])
        return floor

    def on_released(self, payer: str, batch: str, amount: Amount) -> None:
        """Notes funds that have come to a payer from where an adopter could spend them too."""
        for name in (payer, total_key(batch)):
            self._released[name] = self._released.get(name, NOTHING) + amount
        self._store()

    def on_export(self, rows: Rows, *, is_snapshot: bool) -> None:
        """Notes changes that may reach the replica from now on."""
        if len(self._replicas) > 1:  # Keep only the floors of older versions, to bound the list.
            self._earlier, self._replicas = self.current(), []
        self._latest = with_changes(Replica() if is_snapshot else self._latest, _relevant(rows))
        self._replicas.append(self._latest)
        before = self._released_before_export
        for name, amount in self._released.items():
            before[name] = before.get(name, NOTHING) + amount
        self._released = {}
        self._refresh(self._used)

    def on_confirmed(self) -> None:
        """Notes that the exported changes have reached the replica."""
        self._replicas = [self._latest]
        self._earlier = self._recovered = None
        self._released_before_export = {}
        self._is_offline = False
        self._kept = set(self._used)
        if self._kept:
            self._kept &= pinned_payers(self._latest)
        self._refresh(self._kept)

    def on_import(self) -> None:
        """Leaves calls no offline share until the ledger, which was just merged, is replicated."""
        self._recovered = {}
        self._refresh(self._used)

    def on_offline(self) -> None:
        """Stores the floors until the next confirmation, so that a restart yields no new shares."""
        if not self._is_offline:
            self._is_offline = True
            # After a restart, calls have only stored floors, so include names they have yet to use.
            self._refresh(self.current())

    def _refresh(self, used: Collection[str]) -> None:
        self._all = None
        self._used = self._derive_for_calls(used) if used else {}
        self._store()

    def _derive_for_calls(self, names: Collection[str]) -> dict[str, Floor | None]:
        """Returns the highest floors, after raising older versions' by the releases they lack."""
        found = _highest(self._earlier, self._replicas[:-1], names)
        if self._recovered is not None:
            found = _higher(self._recovered, found or {})
        if found is not None:
            missed = self._released_before_export
            found = {n: found[n].plus(missed.get(n, NOTHING)) for n in names if n in found}
        found = _highest(found, self._replicas[-1:], names) or {}
        return {name: found.get(name) for name in names}

    def _store(self) -> None:
        rows = {SINGLETON_KEY: self.current()} if self._is_offline else {}
        names = self._used if self._is_offline else self._kept
        if for_calls := {name: floor for name in names if (floor := self.for_calls(name))}:
            rows[_CALLS_KEY] = for_calls
        for key in self._stored.keys() - rows.keys():
            del self._table[key]
        for key, row in rows.items():
            if row != self._stored.get(key):
                self._table[key] = row
        self._stored = rows


def _highest(
    known: dict[str, Floor] | None, replicas: list[Replica], names: Collection[str] | None = None
) -> dict[str, Floor] | None:
    """Returns floors that cover the `known` ones and each replica; None if there is neither."""
    for replica in replicas:
        derived = floors(replica, names)
        known = derived if known is None else _higher(derived, known)
    return known


def _higher(first: dict[str, Floor], second: dict[str, Floor]) -> dict[str, Floor]:
    """Takes the higher of each floor, and drops a name that either lacks.

    An adopter that finds the version without that name leaves this node no share of it.
    """
    return {name: floor.at_least(second[name]) for name, floor in first.items() if name in second}


def _relevant(rows: Rows) -> Rows:
    return {key: value for key, value in rows.items() if key.startswith(SHARE_FIELDS)}
