"""After a simulated month, the daemon's state is still small and exact to the microjoule.

Uses the real ledger, database, audit log and usage tracking with a fake clock and no cells.
"""

from __future__ import annotations

import json
import random
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_table import ProcessTable
from maxwell.market.rewards import RewardBook
from maxwell.node.storage.backups import RollbackFence
from maxwell.node.storage.database import Store
from maxwell.node.storage.state import BootRecord, PersistentState
from maxwell.node.storage.usage import UsageTracker
from maxwell.records.node_clock import NodeClock
from support.clock import FakeClock
from support.market.receipts.simulated_node import SimulatedNode
from support.traced_memory import retained_bytes, tracing

DAY_S = 86_400


class LongNode(SimulatedNode):
    """A simulated node that also persists its ledger and daily usage."""

    def __init__(self, state: Path, **options: Any) -> None:
        super().__init__(state, lambda: Store(state / "node.db"), **options)
        self.persistent = PersistentState(self.store, RollbackFence(state, self.store))
        self.usage = UsageTracker(self.store, clock=NodeClock(FakeClock(lambda: self.now_ns)))
        self.living = SimpleNamespace(known=self.entries, last_pid=0, unreaped=())
        self.ledger.track()
        self.persistent.commit_boot(BootRecord(boot=1), self.ledger)
        self.persistent.track(cast("ProcessTable", self.living), RewardBook((), self.ledger))

    def spawn(self, funds: int = 100_000) -> int:
        pid = self.living.last_pid = super().spawn(funds)
        self.persistent.save_process(self.entries[pid], now_ns=0)
        return pid

    def end(self, pid: int, outcome: str = "finished") -> None:
        entry = self.entries[pid]
        super().end(pid, outcome)
        self.usage.record_exit(pid, process_record(entry))
        self.persistent.delete_process(entry)

    def commit(self) -> None:
        if hasattr(self, "persistent"):
            self.persistent.commit_if_due(force=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lives",
    [pytest.param(3_000, id="few"), pytest.param(100_000, id="many")],
)
def test_state_stays_bounded_over_thirty_days(tmp_path: Path, lives: int) -> None:
    node = LongNode(tmp_path, segment_bytes=1 << 20)
    rng = random.Random(lives)
    sizes: list[int] = []
    with tracing():
        for half in (1, 2):
            while node.last_pid < lives * half // 2:
                for _ in range(20):
                    node.spawn(5_000)
                for pid in list(node.entries)[:-5]:
                    node.spend(pid, rng.randrange(5_000))
                    node.end(pid)
                node.run_epoch(30 * DAY_S * 20 / lives)
            sizes.append(retained_bytes())
    node.stop()
    burned = node.ledger.totals({}).burned
    node.store.close()
    assert sizes[1] < sizes[0] * 1.1 + 200_000, "memory is flat"
    assert (tmp_path / "node.db").stat().st_size < 1 << 20
    with closing(sqlite3.connect(tmp_path / "node.db")) as database, database:
        rows = {
            table: [
                json.loads(value) for (value,) in database.execute(f"SELECT value FROM {table}")
            ]
            for table in ("balances", "leases", "processes", "usage")
        }
    database.close()
    assert sum(rows["balances"]) == 10**9
    assert rows["leases"] == rows["processes"] == []
    assert len(rows["usage"]) in (30, 31)
    assert sum(day["energy_uj"] for day in rows["usage"]) == burned
    assert sum(day["ended"] for day in rows["usage"]) == node.last_pid
