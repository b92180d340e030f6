"""Builds the comparison of a batch from a short notation of its results."""

import re

import msgspec

from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.batch.comparison.text_format import comparison_lines
from maxwell.config.variants import combinations
from maxwell.records.api.models import BatchProgress, Process
from maxwell.records.task_results import StepResult, Task, TaskAttempt, TaskResult

VERDICTS = {"s": "solved", "u": "unsolved", "i": "interrupted"}
USAGE = {
    "calls": 1,
    "cost_microusd": 11,
    "unconfirmed_microusd": 1,
    "energy_uj": 105,
    "unconfirmed_uj": 5,
}


def record(kind, **fields):
    required = (field.name for field in msgspec.structs.fields(kind) if field.required)
    return kind(**dict.fromkeys(required, 0) | fields)


def result_of(initials, steps):
    if initials == "x":
        return TaskResult(outcome="cancelled", cause="skipped")
    history = tuple(
        TaskAttempt(
            number=n + 1,
            step=n if steps else 0,
            verdict=VERDICTS[initial],
            grade=float(grade) if grade else None,
            **USAGE,
        )
        for n, (initial, grade) in enumerate(re.findall(r"([sui])([^sui]*)", initials))
    )
    usage = {key: amount * len(history) for key, amount in USAGE.items()}
    outcome = "succeeded" if "s" in initials else "failed" if history else "queued"
    return TaskResult(outcome=outcome, history=history, **usage)


def compare(
    tasks, vary=None, *, by=(), steps=0, models=(), parallel=1, outcome=None, **progress_fields
):
    """Each task has a word for each row, with the initials of its attempts' verdicts.

    A grade may follow an initial. `-` is a row that has not started, and `x` a skipped one.
    """
    vary = {"m": ["a", "b"]} if vary is None else vary
    columns = ("id", "odd", *vary)
    progress = record(
        BatchProgress,
        columns=columns,
        vary=vary,
        steps=(StepResult(),) * steps,
        parallel=parallel,
        count=len(tasks) * len(combinations(vary)),
        **progress_fields,
    )
    builder = ComparisonBuilder(
        record(Process, name="b", what="", batch=progress, models=models, outcome=outcome), by
    )
    for number, task in enumerate(tasks):
        for varied, initials in zip(combinations(vary), task.split(), strict=True):
            values = {"id": str(number), "odd": str(number % 2), **varied}
            builder.add(Task(index=0, name="", values=values, result=result_of(initials, steps)))
    comparison = builder.comparison()
    assert builder.comparison() == comparison
    return comparison


def text(comparison):
    return "\n".join(comparison_lines(comparison))
