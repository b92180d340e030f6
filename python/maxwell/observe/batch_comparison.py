"""Compares a batch's tasks by the values of some columns, reading each row once."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from maxwell.config.variants import added_columns, combinations
from maxwell.errors import ConfigError, choices_hint
from maxwell.observe.batch_scores import progress_of
from maxwell.observe.comparison_format import group_labels
from maxwell.observe.group_ranking import GroupTally, ranked_groups
from maxwell.observe.model_call_format import uncounted_text
from maxwell.records.comparison import Comparison
from maxwell.records.energy_kind import UNCERTAINTY_FACTORS, is_local_server
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.api.models import Process
    from maxwell.records.task_results import Task, TaskAttempt, TaskResult

GROUPS_MAX: Final = 1_000
"""A column with more values identifies tasks rather than grouping them. Varied ones always fit."""
_NAMED_GROUPS_MAX: Final = 3
_Value: TypeAlias = tuple[str, str]
"""A varied name and one of its values."""


class _Run(NamedTuple):
    """A scored row, without its extra tries, interrupted attempts and unconfirmed calls."""

    is_solved: bool
    cost_microusd: int
    energy_uj: int
    has_calls: bool
    has_unconfirmed_calls: bool
    has_extra_tries: bool
    interruptions: int


class _Row(NamedTuple):
    """The part of a row that is kept until all rows show which values can be compared."""

    tally: GroupTally
    variant: tuple[_Value, ...]
    run: _Run | None
    has_attempts: bool
    is_escalating: bool


class ComparisonBuilder:
    """Takes all of a batch's rows in order. `by` defaults to the varied names.

    Raises:
        ConfigError: the process is not a batch, or has no such columns.
    """

    def __init__(self, batch: Process, by: Sequence[str] = ()) -> None:
        self._columns = _chosen_columns(batch, by)
        self._batch = batch
        self._progress = progress_of(batch)
        vary = self._progress.vary
        self._variants = [tuple((name, row[name]) for name in vary) for row in combinations(vary)]
        self._tallies: dict[tuple[str, ...], GroupTally] = {}
        self._rows: list[_Row] = []
        self._compared_tasks = 0
        self._excluded_tasks = 0
        self._escalating_tasks = 0
        self._unscored_runs = Counter[tuple[str, ...]]()
        self._interruptions = 0
        self._runs_without_calls = 0
        self._has_unconfirmed_calls = False
        self._has_extra_tries = False

    def add(self, row: Task) -> None:
        """Adds the next row; raises `ConfigError` if the columns have too many values."""
        steps = len(self._progress.steps)
        run = _scored_run(row.result, steps)
        kept = _Row(
            tally=self._tally_of(row),
            variant=self._variants[len(self._rows) % len(self._variants)],
            run=run,
            has_attempts=bool(row.result.history),
            is_escalating=run is None and steps > 0 and _has_wrong_answer(row.result),
        )
        self._rows.append(kept)

    def comparison(self, *, has_energy_meter: bool = False) -> Comparison:
        """Counts the rows. Call it once, after the last one.

        `has_energy_meter` says that a hardware counter measured the jobs' own energy.
        """
        left_out = self._values_without_scores()
        self._count_tasks(set(left_out))
        estimates = list(self._estimated_energy(has_energy_meter))
        omissions = list(self._uncounted_calls())
        notes = [*self._value_notes(left_out), *self._exclusion_notes()]
        if self._compared_tasks:
            notes += self._method_notes()
            if estimates:
                notes.append(f"energy is only estimated: {'; '.join(estimates)}")
        return Comparison(
            columns=self._columns,
            groups=tuple(ranked_groups(self._tallies.values())),
            is_paired=not self._ordinary_columns(),
            compared_tasks=self._compared_tasks,
            excluded_tasks=self._excluded_tasks,
            is_energy_estimated=bool(estimates),
            has_uncounted_calls=bool(omissions),
            notes=(*notes, *omissions),
        )

    def _tally_of(self, row: Task) -> GroupTally:
        values = tuple(row.values.get(column, "") for column in self._columns)
        if values not in self._tallies:
            if len(self._tallies) >= max(GROUPS_MAX, len(self._variants)):
                raise ConfigError(
                    f"cannot compare over {GROUPS_MAX:,} values of {', '.join(self._columns)}",
                    code="MX1006",
                    hint="choose a column whose values many tasks share",
                )
            self._tallies[values] = GroupTally(values)
        return self._tallies[values]

    def _values_without_scores(self) -> list[_Value]:
        """Returns the varied values that were tried, but never got a verdict while others did.

        Each would keep every task out. Without it, the comparison is that of a batch that never
        listed it. A single combination is not left out, because pooled groups would then differ.
        """
        tried: set[_Value] = set()
        scored: set[_Value] = set()
        for row in self._rows:
            if row.run is not None or row.is_escalating:
                scored.update(row.variant)
            elif row.has_attempts:
                tried.update(row.variant)
        return sorted(tried - scored) if scored else []

    def _count_tasks(self, left_out: set[_Value]) -> None:
        size = len(self._variants)
        for end in range(size, len(self._rows) + 1, size):
            rows = self._rows[end - size : end]
            self._count_task([row for row in rows if left_out.isdisjoint(row.variant)])

    def _count_task(self, rows: Sequence[_Row]) -> None:
        scored: list[tuple[GroupTally, _Run]] = []
        for row in rows:
            if row.run is not None:
                scored.append((row.tally, row.run))
            elif row.has_attempts and not row.is_escalating:
                self._unscored_runs[row.tally.values] += 1
        if len(scored) < len(rows):
            self._excluded_tasks += 1
            self._escalating_tasks += any(row.is_escalating for row in rows)
            return
        self._compared_tasks += 1
        task = self._compared_tasks
        for tally, run in scored:
            tally.solved_by_task[task] = tally.solved_by_task.get(task, 0) + run.is_solved
            tally.runs += 1
            tally.cost_microusd += run.cost_microusd
            tally.energy_uj += run.energy_uj
            self._runs_without_calls += not run.has_calls
            self._has_unconfirmed_calls |= run.has_unconfirmed_calls
            self._has_extra_tries |= run.has_extra_tries
            self._interruptions += run.interruptions

    def _ordinary_columns(self) -> list[str]:
        """Returns the chosen columns in which all rows of a task have the same value."""
        varied = added_columns(self._progress.vary, self._progress.columns)
        return [column for column in self._columns if column not in varied]

    def _value_notes(self, left_out: Sequence[_Value]) -> Iterator[str]:
        """Names the values that are left out, and says how to correct one."""
        if not left_out:
            return
        labels = group_labels([[f"{name}={value}"] for name, value in left_out[:_NAMED_GROUPS_MAX]])
        if more := len(left_out) - len(labels):
            labels.append(f"and {more:,} more")
        yield f"left out, with no scored run: {', '.join(labels)}"
        if self._batch.outcome in (None, "finished"):  # Otherwise, its stop is the likely cause.
            yield (
                "resuming cannot correct a misspelt value; run a new batch with only the right "
                "one, so that the others are not paid for again"
            )

    def _exclusion_notes(self) -> Iterator[str]:
        """Counts the tasks that are left out, and says how that can favour a value."""
        if self._excluded_tasks:
            tasks = format_count(self._excluded_tasks, "task")
            where = " under every compared value and repetition" if self._progress.vary else ""
            yield f"{tasks} left out: not scored{where}, or only by an extra try"
        if self._escalating_tasks:
            tasks = format_count(self._escalating_tasks, "task")
            yield (
                f"the shares may be far too high: wrong answers in {tasks} are left out, "
                "because their escalation is unfinished"
            )
        if self._unscored_runs:
            labels = dict(zip(self._tallies, group_labels([*self._tallies]), strict=True))
            named = self._unscored_runs.most_common(_NAMED_GROUPS_MAX)
            parts = [f"{count:,} of {labels[values]}" for values, count in named]
            if len(named) < len(self._unscored_runs):
                parts.append("…")
            yield f"runs that ended without a score: {'; '.join(parts)}"

    def _method_notes(self) -> Iterator[str]:
        if self._has_extra_tries:
            yield "extra tries and their costs are left out"
        if self._interruptions:
            attempts = format_count(self._interruptions, "interrupted attempt")
            yield f"the cost of {attempts} is left out"
        if ordinary := self._ordinary_columns():
            names = ", ".join(ordinary)
            if len(ordinary) < len(self._columns):
                yield f"differences are paired only in rows with the same {names} as the best"
            else:
                yield f"values of {names} share no tasks, so they are not paired"
        if not self._progress.has_judge:
            yield "the batch has no judge, so solved means that the command exited with 0"
        has_server = any(is_local_server(model.energy_kind) for model in self._batch.models)
        if has_server and self._progress.parallel > 1:
            yield "concurrent calls share a model server's energy equally; --parallel 1 avoids that"

    def _estimated_energy(self, has_energy_meter: bool) -> Iterator[str]:
        models = [model for model in self._batch.models if model.calls and model.energy_kind]
        hosted = [model for model in models if not is_local_server(model.energy_kind)]
        if hosted:
            factor = max(UNCERTAINTY_FACTORS.get(model.energy_kind, 0) for model in hosted)
            yield "models from tokens" + (f", within a factor of {factor}" if factor else "")
        if len(hosted) < len(models):
            yield "model servers from CPU time"
        if not has_energy_meter:
            yield "jobs from CPU time"

    def _uncounted_calls(self) -> Iterator[str]:
        models = self._batch.models
        if uncounted := uncounted_text(models):
            yield f"not counted: {uncounted}"
        if unpriced := [model.model for model in models if model.calls and not model.cost_source]:
            yield f"not counted: the dollars of {', '.join(unpriced)}"
        if unrated := [model.model for model in models if model.calls and not model.energy_kind]:
            yield f"not counted: the energy of {', '.join(unrated)}"
        if self._has_unconfirmed_calls:
            yield "not counted: unconfirmed calls, whose usage is unknown"
        if self._runs_without_calls:
            runs = format_count(sum(tally.runs for tally in self._tallies.values()), "run")
            yield f"no model call was counted in {self._runs_without_calls:,} of {runs}"


def _chosen_columns(batch: Process, by: Sequence[str]) -> tuple[str, ...]:
    progress = batch.batch
    if not (progress and progress.columns):
        raise ConfigError(
            f"{batch.name!r} is not a batch with a task list, so it has no columns to compare",
            code="MX1009",
            hint="submit it with --tasks and --vary",
        )
    columns: list[str] = []
    for text in by or progress.vary:
        columns += [text] if text in progress.columns else text.split(",")
    if not columns:
        raise ConfigError(
            f"{batch.name!r} has no varied names to compare",
            code="MX1009",
            hint=f"name a column, such as {progress.columns[-1]!r}",
        )
    for column in columns:
        if column not in progress.columns:
            raise ConfigError(
                f"{batch.name!r} has no column {column[:64]!r}",
                code="MX1006",
                hint=choices_hint(column, progress.columns),
            )
    return tuple(dict.fromkeys(columns))


def _scored_run(result: TaskResult, steps: int) -> _Run | None:
    """Returns a row as it was before any extra try; None if it had no score then."""
    extra: list[TaskAttempt] = []
    interrupted: list[TaskAttempt] = []
    if result.history:
        extra_tries = result.extra_tries
        tries = [one for one in result.history if one.is_try and one not in extra_tries]
        is_solved = any(one.verdict == "solved" for one in tries)
        if not (is_solved or _has_failed_last_step(tries, steps)):
            return None
        last_number = tries[-1].number
        extra = [one for one in result.history if one.number > last_number or one in extra_tries]
        interrupted = [one for one in result.history if not (one.is_try or one in extra)]
    elif result.score == "unscored":
        return None
    else:  # A release before 0.4.0 ran it.
        is_solved = result.score == "solved"

    cost_microusd = result.cost_microusd - result.unconfirmed_microusd
    energy_uj = result.energy_uj - result.unconfirmed_uj
    left_out = [*extra, *interrupted]
    for attempt in left_out:
        cost_microusd -= attempt.cost_microusd - attempt.unconfirmed_microusd
        energy_uj -= attempt.energy_uj - attempt.unconfirmed_uj
    return _Run(
        is_solved=is_solved,
        cost_microusd=max(0, cost_microusd),
        energy_uj=max(0, energy_uj),
        has_calls=result.calls > sum(attempt.calls for attempt in left_out),
        has_unconfirmed_calls=bool(result.unconfirmed_microusd or result.unconfirmed_uj),
        has_extra_tries=bool(extra),
        interruptions=len(interrupted),
    )


def _has_wrong_answer(result: TaskResult) -> bool:
    return any(attempt.verdict == "unsolved" for attempt in result.history)


def _has_failed_last_step(tries: Sequence[TaskAttempt], steps: int) -> bool:
    if not tries or any(attempt.awaits_judge for attempt in tries):
        return False
    return tries[-1].verdict == "unsolved" and tries[-1].step >= steps - 1
