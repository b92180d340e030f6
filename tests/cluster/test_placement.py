"""A burst of jobs is spread across nodes before their metrics are updated."""

from __future__ import annotations

from collections import Counter
from random import Random

from maxwell.cluster.core.actions import Start
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.rows import JobRow, NodeRow


def test_a_burst_of_jobs_is_shared() -> None:
    core = Reconciler("a", "id-a", draw=Random(1))
    for name in ("b", "c", "a"):
        core.metrics = NodeRow(name=name, id=f"id-{name}", epoch=1, headroom_mw=6_000, cells=1)
        core.on_node_update(core.metrics, 1, 0)
    for action in core.reconcile(0):
        core.on_write_result(action, 2, 0)  # The first heartbeat acquires a lease.
    taken: Counter[str] = Counter()
    for number in range(24):
        job = JobRow(name=f"j{number}", id=f"j{number}", home="a", work="{}", grants=("grant",))
        target = core.pick(job)
        taken[target] += 1
        write = core.submit(job, target)
        assert write is not None
        core.on_write_result(write, 10 + number, 0)
        for action in core.reconcile(0):
            if isinstance(action, Start):
                core.on_started(action.row.name, action.row.fence, number + 1)
    assert min(taken[name] for name in "abc") >= 5, taken
