"""Jobs go to nodes with enough cores, and a burst is spread before metrics are updated."""

from __future__ import annotations

from collections import Counter
from random import Random

from maxwell.cluster.core.actions import Start, WriteNode
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow


def test_job_is_placed_only_on_nodes_with_enough_cores() -> None:
    reconciler = Reconciler("a", "id-a", rng=Random(1))
    for name, cells in (("a", 1), ("b", 2), ("c", 4)):
        node = NodeRow(name=name, id=f"id-{name}", epoch=1, cells=cells, schema_max=SCHEMA_VERSION)
        reconciler.on_node_update(node, 1, 0)
    for cores, expected in ((1, {"a"}), (2, {"b", "c"}), (3, {"c"}), (5, {""})):
        job = JobRow(name="job", id="job", home="a", work="{}", cores=cores)
        assert {reconciler.pick_node(job) for _ in range(20)} == expected


def test_burst_of_jobs_is_spread_across_nodes() -> None:
    reconciler = Reconciler("a", "id-a", rng=Random(1))
    for name in ("b", "c", "a"):
        reconciler.metrics = NodeRow(
            schema_max=SCHEMA_VERSION,
            name=name,
            id=f"id-{name}",
            epoch=1,
            headroom_mw=6_000,
            cells=1,
        )
        reconciler.on_node_update(reconciler.metrics, 1, 0)
    for action in reconciler.reconcile(0):
        if isinstance(action, WriteNode):
            reconciler.on_write_result(action, 2, 0)  # The first heartbeat acquires a lease.
    assigned: Counter[str] = Counter()
    for number in range(24):
        job = JobRow(name=f"j{number}", id=f"j{number}", home="a", work="{}", grants=("grant",))
        target = reconciler.pick_node(job)
        assigned[target] += 1
        write = reconciler.submit(job, target)
        assert write is not None
        reconciler.on_write_result(write, 10 + number, 0)
        for action in reconciler.reconcile(0):
            if isinstance(action, Start):
                reconciler.on_started(action.row.name, action.row.fence, number + 1)
    assert min(assigned[name] for name in "abc") >= 5, assigned
