"""Converts the task lists and results of portable batches to rows of their homes' replicas.

A list is one row, which is written once. Each job then adds one row for its result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.node.replication.replica import encode, task_key
from maxwell.node.storage.task_store import TaskChanges

if TYPE_CHECKING:
    from maxwell.node.rpc.ledger_messages import Rows
    from maxwell.node.storage.task_store import TaskStore


class TaskExporter:
    """The part of `LedgerExporter` for tables that are too large to load as a whole."""

    def __init__(self, store: TaskStore) -> None:
        self._store = store
        self._exported: dict[str, tuple[str, int, set[int]]] = {}
        """Each batch's home, highest index with a result, and indexes with a provisional one."""

    def snapshot(self, home: str) -> Rows:
        """Returns all rows of a home. The first call starts the tracking of changes."""
        store, rows = self._store, dict[str, bytes]()
        store.changes = store.changes or TaskChanges()
        for name in (name for name, of in store.replicated.items() if of == home):
            rows |= self._batch(name, is_tracked=name not in self._exported)
        return rows

    def add_changes(self, rows: dict[str, Rows]) -> None:
        """Adds the rows that changed since the last call to a `defaultdict`, by home."""
        store = self._store
        if (changes := store.changes) is None:
            return
        store.changes = TaskChanges()
        for name in sorted(changes.lists):
            if exported := self._exported.pop(name, None):
                home, last_index, provisional = exported
                keys = [f"records/{name}", f"tasks/{name}"]
                keys += (f"outcomes/{task_key(name, n)}" for n in range(1, last_index + 1))
                keys += (f"charges/{task_key(name, n)}" for n in range(1, last_index + 1))
                keys += (f"provisional/{task_key(name, n)}" for n in provisional)
                rows[home] |= dict.fromkeys(keys, b"")
            if name in store.replicated:
                rows[store.replicated[name]] |= self._batch(name, is_tracked=True)
        for name in sorted((changes.records - changes.lists) & self._exported.keys()):
            rows[self._exported[name][0]] |= self._record(name)
        for name, index in sorted(changes.results):
            if name in self._exported and name not in changes.lists:
                rows[self._exported[name][0]] |= self._result(name, index)

    def _batch(self, name: str, *, is_tracked: bool) -> Rows:
        results, provisional, charges = self._store.encoded_results(name)
        if is_tracked:
            self._exported[name] = (
                self._store.replicated[name],
                max(results | charges, default=0),
                set(provisional),
            )
        return (
            self._record(name)
            | {f"tasks/{name}": self._store.encoded_rows(name)}
            | {f"outcomes/{task_key(name, n)}": value for n, value in results.items()}
            | {f"provisional/{task_key(name, n)}": value for n, value in provisional.items()}
            | {f"charges/{task_key(name, n)}": value for n, value in charges.items()}
        )

    def _record(self, name: str) -> Rows:
        record = self._store.record(name)
        assert record is not None
        return {f"records/{name}": encode(replace(record, home=""))}

    def _result(self, name: str, index: int) -> Rows:
        home, last_index, indexes = self._exported[name]
        self._exported[name] = home, max(last_index, index), indexes
        key = task_key(name, index)
        found = {
            "outcomes": self._store.result(name, index),
            "charges": self._store.charges(name, index),
        }
        rows = {f"{field}/{key}": encode(value) for field, value in found.items() if value}
        if (provisional := self._store.provisional(name, index)) is not None:
            indexes.add(index)
            rows[f"provisional/{key}"] = encode(provisional)
        elif index in indexes:
            indexes.remove(index)
            rows[f"provisional/{key}"] = b""
        return rows
