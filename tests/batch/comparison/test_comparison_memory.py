"""A comparison of a large batch keeps little for each row."""

import gc
import tracemalloc

from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.records.api.models import BatchProgress, Process
from maxwell.records.task_results import Task, TaskAttempt, TaskResult
from support.batch.comparison.compared_batch import record

COUNT = 4_000


def test_row_keeps_only_its_costs():
    vary = {"m": ["a", "b"]}
    progress = record(BatchProgress, columns=("m",), vary=vary, steps=(), count=COUNT)
    builder = ComparisonBuilder(record(Process, name="b", what="", batch=progress, models=()))
    tracemalloc.start()
    try:
        for index in range(COUNT):
            usage = {"energy_uj": 1_000 + index, "cost_microusd": 2_000 + index}
            history = (TaskAttempt(number=1, step=0, verdict="solved", **usage),)
            result = TaskResult(outcome="succeeded", history=history, **usage)
            builder.add(
                Task(index=index + 1, name="", values={"m": "ab"[index % 2]}, result=result)
            )
        gc.collect()  # It empties the free lists of tuples.
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held_bytes < 100 * COUNT
    assert [group.solved for group in builder.comparison().groups] == [COUNT // 2] * 2
