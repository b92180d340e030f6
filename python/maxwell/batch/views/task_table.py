"""Formats the tasks of a batch as CSV, JSON or text, one row at a time."""

from __future__ import annotations

from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from maxwell.batch.views.pick_text import row_states
from maxwell.records.grades import task_grade
from maxwell.records.task_results import TaskOutputs
from maxwell.units import format_cost
from maxwell.util.inert_json import inert_json
from maxwell.util.printable_text import escaped
from maxwell.views.call_table import label
from maxwell.views.number_format import bits, joules
from maxwell.views.output_text import spreadsheet_text
from maxwell.views.process_csv import csv_lines
from maxwell.views.unconfirmed_format import unconfirmed_suffix

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from maxwell.records.api.models import BatchProgress
    from maxwell.records.task_results import Task, TaskResult

RESULT_COLUMNS: Final = (
    "outcome", "cause", "reason", "exit_code", "attempts", "calls", "input_tokens", "cached_tokens",
    "output_tokens", "cost_microusd", "unconfirmed_microusd", "energy_uj", "bits_q32",
)  # fmt: skip
"""The exported fields of `TaskResult`."""
_STEP_COLUMNS: Final = ("attempts", "solved", "cost_microusd", "energy_uj")
_SCORE_COLUMNS: Final = ("score", "extra_tries", "solved_without_extra_tries")
_UNCONFIRMED_COLUMN: Final = "unconfirmed_uj"
_GRADE_COLUMN: Final = "grade"
_OUTPUT_COLUMNS: Final = ("job_output", "judge_output")
_PICK_COLUMN: Final = "pick_state"
_result_cells: Final = attrgetter(*RESULT_COLUMNS[1:])
_USAGE_TITLES: Final = (
    "exit", "attempts", "calls", "in", "out", "cost", "unconfirmed", "energy", "verified",
)  # fmt: skip
_MEASURED_ROWS: Final = 1_000


def _nodes(task: Task) -> list[str]:
    return [attempt.node for attempt in task.result.history if attempt.node]


def unused_title(title: str, taken: Collection[str], prefix: str = "maxwell_") -> str:
    """Prefixes a column's title until it is not `taken`."""
    while title in taken:
        title = prefix + title
    return title


def input_titles(columns: Sequence[str], own: Collection[str]) -> list[str]:
    """Returns a task list's columns, with the prefix `task_` on those that are a table's `own`."""
    taken = {*own, *columns}
    titles: list[str] = []
    for column in columns:
        title = unused_title(column, taken, "task_") if column in own else column
        taken.add(title)
        titles.append(title)
    return titles


def _outcome(result: TaskResult) -> str:
    """A skipped row is stored as cancelled, which clients of earlier releases can read."""
    return "skipped" if result.is_skipped else result.outcome


def _score_cells(result: TaskResult) -> tuple[str, int, int]:
    is_solved_at_once = result.score == "solved" and not result.is_solved_by_extra_try
    score = "skipped" if result.is_skipped else result.score
    return score, len(result.extra_tries), int(is_solved_at_once)


def _output_cells(task: Task) -> tuple[str, str]:
    outputs = task.outputs or TaskOutputs()
    return outputs.job, outputs.judge


class TaskTable:
    """Exports tasks whose list has `columns`, with their usage on each of `steps` steps.

    An input column with the name of one of the table's own gets the prefix `task_`. The last
    columns came later, so they yield instead, with the prefix `maxwell_`. Only a graded batch has
    a `grade_floor`, and a column of grades. CSV and JSON need tasks that have their `outputs`.
    A batch with a pick has `pick_states`, one for each row of a task, and a last column of them.
    """

    def __init__(
        self,
        columns: Iterable[str],
        steps: int = 0,
        grade_floor: float | None = None,
        pick_states: Sequence[str] = (),
    ) -> None:
        self._pick_states = pick_states
        self._grade_floor = grade_floor
        self._steps = range(steps)
        per_step = [f"step_{step + 1}_{name}" for step in self._steps for name in _STEP_COLUMNS]
        last = (*per_step, "attempt_nodes")
        self._columns = tuple(columns)
        own = {"index", "name", *RESULT_COLUMNS, *last}
        self._titles = input_titles(self._columns, own)
        self.column_titles: Final = dict(zip(self._columns, self._titles, strict=True))
        taken = {*own, *self._titles}
        self._score_titles = [unused_title(column, taken) for column in _SCORE_COLUMNS]
        self._grade_titles = [] if grade_floor is None else [unused_title(_GRADE_COLUMN, taken)]
        self._pick_titles = [unused_title(_PICK_COLUMN, taken)] if pick_states else []
        self.header: Final = (
            "index",
            "name",
            *self._titles,
            *RESULT_COLUMNS,
            *last,
            *self._score_titles,
            unused_title(_UNCONFIRMED_COLUMN, taken),
            *self._grade_titles,
            *(unused_title(column, taken) for column in _OUTPUT_COLUMNS),
            *self._pick_titles,
        )

    @classmethod
    def of(cls, progress: BatchProgress) -> TaskTable:
        steps = len(progress.steps)
        return cls(progress.columns, steps, progress.grade_floor, row_states(progress))

    def csv_header(self) -> bytes:
        """Starts with a byte order mark, which makes spreadsheets read the file as UTF-8."""
        return csv_lines([self.header]).encode("utf-8-sig")

    def csv_rows(self, tasks: Iterable[Task]) -> bytes:
        """Shortens the outputs."""
        rows = (
            (*self._row(task), *map(spreadsheet_text, _output_cells(task)), *self._pick_cells(task))
            for task in tasks
        )
        return csv_lines(rows).encode()

    def row(self, task: Task) -> dict[str, object]:
        """Returns a task's cells by column, with its whole outputs."""
        cells = (*self._row(task), *_output_cells(task), *self._pick_cells(task))
        return dict(zip(self.header, cells, strict=True))

    def json_row(self, task: Task) -> bytes:
        return inert_json(self.row(task))

    def text_lines(self, tasks: Iterable[Task]) -> Iterator[str]:
        """Yields a header and a line per task. Columns fit the first rows, and widen later."""
        titles = ("index", "name", *map(label, self._titles), "outcome", *_USAGE_TITLES, "cause")
        numbers = range(len(titles) - len(_USAGE_TITLES) - 1, len(titles) - 1)
        titles = (*titles, *self._score_titles, *self._grade_titles, *self._pick_titles)
        rows = map(self._cells, tasks)
        first = [titles, *islice(rows, _MEASURED_ROWS)]
        widths = [max(map(len, column)) for column in zip(*first, strict=True)]
        for row in chain(first, rows):
            widths = list(map(max, widths, map(len, row), strict=True))
            yield "  ".join(
                cell.rjust(width) if place in numbers else cell.ljust(width)
                for place, (cell, width) in enumerate(zip(row, widths, strict=True))
            ).rstrip()

    def _values(self, task: Task) -> list[str]:
        return [task.values.get(column, "") for column in self._columns]

    def _grade_cells(self, result: TaskResult) -> list[float | None]:
        if self._grade_floor is None:
            return []
        grade = task_grade(result)
        return [None if grade is None else grade.value(self._grade_floor)]

    def _pick_cells(self, task: Task) -> list[str]:
        states = self._pick_states
        return [states[(task.index - 1) % len(states)]] if states else []

    def _row(self, task: Task) -> Sequence[object]:
        row = [task.index, task.name, *self._values(task), _outcome(task.result)]
        row += _result_cells(task.result)
        solution = task.result.solution
        for step in self._steps:
            own = [attempt for attempt in task.result.history if attempt.step == step]
            row += (len(own), int(solution is not None and solution.step == step))
            row += (sum(one.cost_microusd for one in own), sum(one.energy_uj for one in own))
        return (
            *row,
            " ".join(_nodes(task)),
            *_score_cells(task.result),
            task.result.unconfirmed_uj,
            *self._grade_cells(task.result),
        )

    def _cells(self, task: Task) -> Sequence[str]:
        result = task.result
        counts = (result.attempts, result.calls, result.input_tokens, result.output_tokens)
        costs = (result.cost_microusd, result.unconfirmed_microusd)
        energy = joules(result.energy_uj) + unconfirmed_suffix(energy_uj=result.unconfirmed_uj)
        cause = ": ".join(filter(None, (result.cause, result.reason)))
        if nodes := _nodes(task):
            cause = f"{cause} (ran on {', '.join(nodes)})".lstrip()
        for attempt in result.history:
            if attempt.work is not None and attempt.work.loss:
                loss = f"attempt {attempt.number} was not judged again: {attempt.work.loss}"
                cause = f"{cause} ({loss})".lstrip()
        return (
            str(task.index),
            task.name,
            *map(label, self._values(task)),
            "stopped" if result.cause == "loop" else _outcome(result),
            "–" if result.exit_code is None else str(result.exit_code),
            *(f"{count:,}" for count in counts),
            *(format_cost(cost, exact=True) if cost else "–" for cost in costs),
            energy if result.energy_uj else "–",
            bits(result.bits_q32) if result.bits_q32 else "–",
            escaped(cause),
            *map(str, _score_cells(result)),
            *("–" if grade is None else f"{grade:g}" for grade in self._grade_cells(result)),
            *self._pick_cells(task),
        )
