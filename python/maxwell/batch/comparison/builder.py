"""Compares later runs with the first, on the rows that all share.

The runs are presented to `ComparisonBuilder` as one batch with a further varied column, `run`. So
`_add_runs` interleaves their rows: for each task and each *place* within it, one from every run.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.comparison.counts import Rows, kept_row
from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.batch.comparison.text_format import listed_tasks
from maxwell.batch.publishing.sources import has_energy_meter
from maxwell.batch.runs.exported_tasks import all_tasks
from maxwell.batch.views.task_table import unused_title
from maxwell.config.variants import combinations, rows_per_task, varied_names
from maxwell.records.code_versions import have_same_prompts
from maxwell.records.comparison import Changes
from maxwell.records.energy_kind import rests_on_default
from maxwell.records.judging import NO_JUDGE_COST
from maxwell.records.model_bill import Bill
from maxwell.records.task_results import Scores
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from maxwell.batch.comparison.counts import Counts, Row, Value
    from maxwell.batch.comparison.grade_scale import GradeScale
    from maxwell.batch.comparison.group_ranking import GroupTally
    from maxwell.batch.comparison.matching import Matches
    from maxwell.batch.comparison.opening import ComparedRun
    from maxwell.records.api.models import Process
    from maxwell.records.comparison import ComparedGroup, Comparison
    from maxwell.records.task_results import Task


class RunComparisonBuilder(ComparisonBuilder):
    """Reads the rows of all runs, and groups them by run, and by `by` or else the varied names.

    Tasks and groups have the values of the first run, as `shown_values` gives them.

    Attributes:
        task_names: the ID or else the number of each of `Matches.tasks`.
    """

    def __init__(
        self,
        runs: Sequence[ComparedRun],
        matches: Matches,
        by: Sequence[str] = (),
        shown_values: Callable[[Task], Mapping[str, str]] = lambda row: row.values,
    ) -> None:
        self._runs, self._matches = runs, matches
        first = runs[0].progress
        column = unused_title("run", first.columns)
        names = varied_names(first.vary) if matches.has_variants else []
        super().__init__(as_one_batch(runs, column, names), [column, *(by or names)])
        self._baseline_names = [column]
        varied = combinations(first.vary)
        self._variants = [
            (*((name, varied[place][name]) for name in names), (column, run.name))
            for place in matches.places
            for run in runs
        ]
        self.task_names: dict[int, str] = {}
        self._runs_with_default_energy: set[str] = set()
        self._add_runs(shown_values)

    def run_comparison(self) -> Comparison:
        """Returns the comparison, with notes on how the runs differ."""
        is_metered = all(has_energy_meter(run.batch.node, run.status) for run in self._runs)
        comparison = self.comparison(has_energy_meter=is_metered)
        return replace(
            comparison,
            excluded_tasks=comparison.excluded_tasks + self._matches.unshared_count,
            notes=(*self._run_notes(), *comparison.notes),
        )

    def _add_runs(self, shown_values: Callable[[Task], Mapping[str, str]]) -> None:
        first, *later = self._runs
        later_rows = [Rows(row for _, row in self._kept_rows(run)) for run in later]
        sizes = [rows_per_task(run.progress.vary) for run in self._runs]
        for index, (task, first_row) in enumerate(self._kept_rows(first)):
            # `number` and `place` are the row's task, and its variant and repetition, in the first
            # run. `tasks[at]` and `places[at]` are the same in the run at position `at`.
            number, place = divmod(index, sizes[0])
            tasks, places = self._matches.tasks.get(number), self._matches.places.get(place)
            if tasks is None or places is None:
                continue
            values = shown_values(task)
            self.task_names[number] = values.get(self._matches.id_column) or str(number + 1)
            for at in range(len(self._runs)):
                row = later_rows[at - 1][tasks[at] * sizes[at] + places[at]] if at else first_row
                variant = self._variants[len(self._rows) % len(self._variants)]
                group = self._group_of({**values, **dict(variant)})
                self._rows.append(row._replace(group=group, variant=variant))

    def _kept_rows(self, run: ComparedRun) -> Iterator[tuple[Task, Row]]:
        steps, is_graded = len(run.progress.steps), self._progress.is_graded
        for task in all_tasks(run.batch.tasks(), run.batch.name, run.progress.count):
            if task.result.has_default_energy:
                self._runs_with_default_energy.add(run.name)
            yield task, kept_row((), (), task.result, steps, is_graded=is_graded)

    def _mark_old_default_energy(self, counts: Counts) -> None:
        old = {
            run.name
            for run in self._runs
            if rests_on_default(run.status.models, run.status.used_uj)
        }
        old -= self._runs_with_default_energy
        for (name, *_), tally in counts.tallies.items():
            tally.has_default_energy |= name in old

    def _ranked(self, counts: Counts, scale: GradeScale | None) -> list[ComparedGroup]:
        """Keeps the runs in their order, and adds the tasks that each has fixed and broken."""
        first = self._runs[0].name
        ranked = self._groups_from({self._columns[0]: first}, counts, scale)
        by_values = {group.values: group for group in ranked}
        names = list(self.task_names.values())
        groups: list[ComparedGroup] = []
        for values, tally in counts.tallies.items():
            group = by_values[values]
            if group.difference is not None:
                before = counts.tallies[first, *values[1:]]
                group = replace(group, changes=_changes(before, tally, names))
            groups.append(group)
        return sorted(groups, key=lambda group: not group.runs)

    def _value_notes(self, left_out: Sequence[Value]) -> Iterator[str]:
        """Omits the advice on misspelt values."""
        return islice(super()._value_notes(left_out), 1)

    def _run_notes(self) -> Iterator[str]:
        runs, matches = self._runs, self._matches
        if _may_have_different_judges(runs):
            yield "the judges may differ, so a change need not be the agent's"
        if any(run.progress.is_graded != self._progress.is_graded for run in runs):
            yield "grades are left out, because not every run has them"
        if matches.edited:
            names = listed_tasks([self.task_names[task] for task in matches.edited])
            yield f"compared, although their values differ between the lists: {names}"
        if matches.unshared_count:
            tasks = format_count(matches.unshared_count, "task")
            yield f"{tasks} left out: not in every run, or outside a pilot"
        if any(rows_per_task(run.progress.vary) > len(matches.places) for run in runs):
            yield "left out: the variants and repetitions that are not in every run"
        for run in runs:
            if run.status.outcome != "finished":
                yield f"{run.name} has not finished"


def as_one_batch(
    runs: Sequence[ComparedRun], column: str = "run", names: Sequence[str] = ()
) -> Process:
    """Returns the status of a batch that varies `column` over the runs, and also `names`.

    Its settings and bills cover all runs, but its counts are those of the first.
    """
    first, all_progress = runs[0].progress, [run.progress for run in runs]
    all_scores = [one.scores or Scores() for one in all_progress]
    costs = {one.replaced_judge_cost for one in all_scores} - {NO_JUDGE_COST}
    unshared = set(varied_names(first.vary)).difference(names)
    progress = replace(
        first,
        columns=(*(name for name in first.columns if name not in unshared), column),
        vary={column: [run.name for run in runs], **first.vary},
        parallel=max(one.parallel for one in all_progress),
        has_judge=any(one.has_judge for one in all_progress),
        is_graded=all(one.is_graded for one in all_progress),
        grade_max=max((one.grade_max for one in all_progress if one.grade_max), default=None),
        scores=Scores(
            grade_floor=min(one.grade_floor for one in all_scores),
            replaced_judge_cost=next(iter(costs), NO_JUDGE_COST),
        ),
        tasks_max=None,
        pick=None,
    )
    models = Bill(model for run in runs for model in run.status.models).models()
    return replace(runs[0].status, batch=progress, models=tuple(models))


def _changes(before: GroupTally, after: GroupTally, names: Sequence[str]) -> Changes:
    gains = [
        (names[task - 1], solved - before.solved_by_task[task])
        for task, solved in after.solved_by_task.items()
    ]
    has_energy = not (before.has_default_energy or after.has_default_energy)
    return Changes(
        fixed=tuple(name for name, gain in gains if gain > 0),
        broken=tuple(name for name, gain in gains if gain < 0),
        cost_microusd=after.cost_microusd - before.cost_microusd,
        energy_uj=after.energy_uj - before.energy_uj if has_energy else None,
    )


def _may_have_different_judges(runs: Sequence[ComparedRun]) -> bool:
    """Compares the latest judges' commands, patterns for grades, code and rubrics, where recorded.

    A function's digest also covers its module and the list's columns, and a copy masks paths.
    """
    settings: set[tuple[str | None, str]] = set()
    for run in filter(lambda run: run.history, runs):
        latest = run.history[::-1]
        judge = next((entry.judge for entry in latest if entry.judge), None)
        grade = next((entry.options["grade"] for entry in latest if "grade" in entry.options), "")
        settings.add((judge, str(grade)))
    codes = [run.progress.code for run in runs]
    judges = [code.judges[-1] for code in codes if code and code.judges]
    digests = {version.sha256 for version in judges}
    has_one_rubric = all(have_same_prompts(judges[:1], [judge]) for judge in judges)
    return len(settings) > 1 or len(digests) > 1 or not has_one_rubric
