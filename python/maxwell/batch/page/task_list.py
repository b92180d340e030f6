"""Groups a batch's rows, which a page calls *runs*, by task, and reads each attempt's outputs."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.comparison.text_format import group_labels
from maxwell.batch.page.contents import Attempt, ListedTask, Run, Usage
from maxwell.batch.publishing.logs import published_output
from maxwell.batch.views.failures import failure_label
from maxwell.config.variants import (
    REPETITION,
    added_columns,
    combinations,
    original_task,
    varied_names,
)
from maxwell.errors import MaxwellError
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.api.output_text import mark
from maxwell.records.api.task_outputs import missing_outputs, split_log
from maxwell.records.grades import task_grade
from maxwell.records.task_results import Score, TaskOutputs

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.batch.page.excerpts import Excerpts
    from maxwell.batch.page.settings import BatchSettings
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.runs.readers import NodeReader
    from maxwell.records.task_results import Task, TaskAttempt, TaskResult

RUNS_MAX: Final = 20_000
"""Keeps the page's data without its texts below 10 MB, which a browser filters at once."""
_ATTEMPTS_PER_RUN: Final = 2
"""A run with more attempts counts as several."""
_GONE_CODES: Final = ("MX1006", "MX2002")
"""The errors of a node that no longer has an attempt or a job."""
_GAP: Final = mark("").removesuffix("]")
ID_CHARS_MAX: Final = 200
"""The task's values have all of a longer ID."""


class _Place(NamedTuple):
    variant: int
    repetition: int


class TaskListBuilder:
    """Takes a batch's rows in order, and lists as many of their tasks as there is room for.

    Attributes:
        task_count: the number of tasks that a complete list would have.
        score_counts: the scores of their runs.
    """

    def __init__(
        self,
        node: NodeReader,
        publication: Publication,
        settings: BatchSettings,
        excerpts: Excerpts,
        runs_max: int,
    ) -> None:
        self._node = node
        self._publication = publication
        self._progress = progress = progress_of(publication.status)
        self._settings = settings
        self._excerpts = excerpts
        self._id_column = progress.id_column
        added = added_columns(progress.vary, progress.columns)
        self.columns: Final = [column for column in progress.columns if column not in added]
        names = varied_names(progress.vary)
        variants: dict[tuple[str, ...], int] = {}
        self._places: list[_Place] = []
        for row in combinations(progress.vary):
            variant = variants.setdefault(tuple(row[name] for name in names), len(variants))
            self._places.append(_Place(variant, int(row[REPETITION])))
        self.variants: Final = _labels(names, list(variants))
        self.repetitions: Final = max(place.repetition for place in self._places)
        self.tasks: Final[dict[int, ListedTask]] = {}
        """By their number in the original list."""
        self.histories: Final[dict[str, tuple[TaskAttempt, ...]]] = {}
        """The attempts of each run, by its name."""
        self._column_chars: Counter[str] = Counter()
        self.task_count = 0
        self.score_counts: Final = Counter[Score]()
        self._waiting: list[Task] = []
        """The rows so far of the present task."""
        self._room = runs_max  # Fully solved tasks get what the others leave, at least a quarter.
        not_solved = progress.count - progress.outside_pilot - progress.skipped - progress.succeeded
        self._room_for_solved = max(runs_max // 4, runs_max - not_solved)

    @property
    def input_column(self) -> str:
        """The column with the most text, preferring one that the jobs got and is not their ID."""

        def rank(column: str) -> tuple[bool, bool, int]:
            is_given = column not in self._publication.judge_only
            return column != self._id_column, is_given, self._column_chars[column]

        return max(self.columns, key=rank, default="")

    def add(self, row: Task) -> None:
        if not row.result.is_skipped and self._progress.is_listed(row):
            self.score_counts[row.result.score] += 1
            self._waiting.append(row)
        if row.index % len(self._places) == 0 and self._waiting:  # It is its task's last row.
            rows, self._waiting = self._waiting, []
            self.task_count += 1
            if self._take_room(rows):
                self._list(list(map(self._publication.task, rows)))

    def _take_room(self, rows: Sequence[Task]) -> bool:
        is_solved = all(row.result.score == "solved" for row in rows)
        if self._room <= 0 or self._excerpts.is_full or (is_solved and self._room_for_solved <= 0):
            return False
        size = sum(max(1, len(row.result.history) // _ATTEMPTS_PER_RUN) for row in rows)
        self._room -= size
        self._room_for_solved -= size if is_solved else 0
        return True

    def _list(self, rows: Sequence[Task]) -> None:
        number = original_task(self._progress.vary, rows[0].index)
        values = {column: rows[0].values.get(column, "") for column in self.columns}
        self._column_chars.update({column: len(value) for column, value in values.items()})
        name = values.get(self._id_column) or str(number)
        texts = list(map(self._excerpts.keep, values.values()))
        self.tasks[number] = ListedTask(name[:ID_CHARS_MAX], texts, list(map(self._run, rows)))
        self.histories.update((row.name, row.result.history) for row in rows)

    def _run(self, row: Task) -> Run:
        result, floor = row.result, self._progress.grade_floor
        place = self._places[(row.index - 1) % len(self._places)]
        grade = task_grade(result)
        state = "" if result.history else ": ".join(filter(None, (result.outcome, result.reason)))
        return Run(
            name=row.name,
            variant=place.variant,
            repetition=place.repetition,
            score=result.score,
            is_solved_by_extra_try=result.is_solved_by_extra_try,
            grade=None if grade is None or floor is None else grade.value(floor),
            reason=self._excerpts.keep(self._settings.redacted(state)),
            usage=_usage(result),
            attempts=tuple(self._attempt(row, attempt) for attempt in result.history),
        )

    def _attempt(self, row: Task, attempt: TaskAttempt) -> Attempt:
        is_deciding = attempt is row.result.deciding_attempt
        # Without `work`, a judge's output would pass for the command's.
        is_split = attempt.work is not None or not self._publication.withheld.has_judge
        known = row.outputs if is_deciding and is_split else None
        outputs = self._publication.outputs(self._outputs(row, attempt, known))
        reasons = ["" if attempt.verdict == "solved" else attempt.reason]
        if attempt.work is not None and attempt.work.loss:
            reasons.append(f"not judged again: {attempt.work.loss}")
        keep = self._excerpts.keep
        return Attempt(
            number=attempt.number,
            step=attempt.step,
            verdict=attempt.verdict,
            failure=failure_label(attempt, has_judge=self._progress.has_judge),
            error=keep(attempt.error),
            reason=keep(self._settings.redacted("; ".join(filter(None, reasons)))),
            grade=attempt.grade,
            is_deciding=is_deciding,
            is_extra=attempt in row.result.extra_tries,
            usage=_usage(attempt),
            answer=keep(outputs.job),
            errors=keep(outputs.job_errors),
            judge_output=keep(outputs.judge),
        )

    def _outputs(self, row: Task, attempt: TaskAttempt, known: TaskOutputs | None) -> TaskOutputs:
        """Reads the log, unless the outputs are `known` and no gap or kill may cut a secret."""
        command = attempt.work.command if attempt.work else attempt
        was_stopped = command.cause not in ("", "exited")
        if known and not (was_stopped or _GAP in known.job + known.job_errors + known.judge):
            return known
        if not (attempt.latest_pid or attempt.latest_result_id):  # It never started.
            return TaskOutputs()
        has_judge = self._progress.has_judge
        try:
            frames = self._node.process(row.name).output(follow=False, attempt=attempt.number)
            log = published_output(
                self._publication, frames, may_lack_mark=False, was_stopped=was_stopped
            )
            return split_log(log, attempt, has_judge=has_judge) if log or not known else known
        except MaxwellError as error:
            if error.code not in _GONE_CODES:
                raise
            return missing_outputs(error.message, attempt, has_judge=has_judge)


def _labels(names: Sequence[str], variants: Sequence[Sequence[str]]) -> list[str]:
    """A value that does not begin with a letter, such as a temperature, needs its name."""
    return group_labels(
        [
            [
                value if value[:1].isalpha() else f"{name}={value}"
                for name, value in zip(names, values, strict=True)
            ]
            for values in variants
        ]
    )


def _usage(bill: TaskResult | TaskAttempt) -> Usage:
    return Usage(bill.calls, bill.cost_microusd, bill.unconfirmed_microusd, bill.energy_uj)
