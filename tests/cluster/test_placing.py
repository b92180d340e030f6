"""A burst of jobs is spread across nodes before their metrics are updated."""

from __future__ import annotations

from collections import Counter
from random import Random

from maxwell.cluster.actions import Start
from maxwell.cluster.core import Core
from maxwell.cluster.rows import JobRow, NodeRow


def test_a_burst_of_jobs_is_shared() -> None:
    core = Core("a", "id-a", draw=Random(1))
    for name in ("b", "c", "a"):
        core.figures = NodeRow(name=name, id=f"id-{name}", epoch=1, headroom_mw=6_000, cells=1)
        core.saw_node(core.figures, 1, 0)
    for action in core.turn(0):
        core.wrote(action, 2, 0)  # The first heartbeat acquires a lease.
    taken: Counter[str] = Counter()
    for number in range(24):
        job = JobRow(name=f"j{number}", id=f"j{number}", home="a", work="{}", grants=("grant",))
        target = core.pick(job)
        taken[target] += 1
        write = core.submit(job, target)
        assert write is not None
        core.wrote(write, 10 + number, 0)
        for action in core.turn(0):
            if isinstance(action, Start):
                core.began(action.row.name, action.row.fence, number + 1)
    assert min(taken[name] for name in "abc") >= 5, taken
