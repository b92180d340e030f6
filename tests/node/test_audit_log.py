"""The audit log stays consistent with the state database across crashes.

Uses the simulated node from `tests/market/receipts` with a real database.
"""

from __future__ import annotations

import random
from pathlib import Path

from maxwell.audit.run import audit_folder
from maxwell.node.storage.database import Store
from support.market.receipts.simulated_node import SimulatedNode


def test_audit_log_resumes_from_database_after_crash(tmp_path: Path) -> None:
    opened: list[Store] = []

    def open_store() -> Store:
        for store in opened:
            store.close()
        opened[:] = [Store(tmp_path / "node.db")]
        return opened[0]

    node = SimulatedNode(tmp_path, open_store)
    draw = random.Random(2)
    for _ in range(3):
        node.run_random_workload(draw, 10)
        node.kill()
    node.run_random_workload(draw, 5)
    node.stop()
    found = audit_folder(tmp_path)
    assert found.violation is None, found.violation
    assert found.checks[2].detail.endswith("the node was started 4 times")
    opened[0].close()
