"""Compares a batch's tasks by the values of some columns, reading each row once.

A task has a *row* for each variant and repetition, and the rows with equal values in those columns
form a *group*. `add` keeps a reduced copy of each row. `comparison` then sums those by group
(`Counts`), ranks the groups (`_ranked`), and adds the notes that qualify the figures.

Each group's difference is normally from the best group. With a *pick* (`--pick`), a variant has run
only the tasks that it needed, and differences are from a *baseline*, the chosen variant's group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.comparison.counts import Counts, Rows, kept_row
from maxwell.batch.comparison.grade_scale import GradeScale
from maxwell.batch.comparison.group_ranking import ranked_groups
from maxwell.batch.comparison.possible_scores import is_best_unknown
from maxwell.batch.comparison.text_format import group_labels
from maxwell.batch.core.pick_report import pick_report
from maxwell.batch.views.pick_summary import pick_summary
from maxwell.batch.views.pick_text import is_partial, variant_state
from maxwell.config.variants import added_columns, combinations, variants, varied_names
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.comparison import Comparison, ScoreWithExtraTries
from maxwell.records.energy_kind import UNCERTAINTY_FACTORS, is_local_server, rests_on_default
from maxwell.records.judging import NO_JUDGE_COST
from maxwell.records.scored_runs import for_pick
from maxwell.units import format_count
from maxwell.views.model_call_format import uncounted_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.batch.comparison.counts import Group, Value
    from maxwell.batch.comparison.group_ranking import GroupTally
    from maxwell.records.api.models import Process
    from maxwell.records.comparison import ComparedGroup, PickSummary
    from maxwell.records.task_results import Task, TaskResult

GROUPS_MAX: Final = 1_000
"""A column with more values identifies tasks rather than grouping them. Varied ones always fit."""
_NAMED_GROUPS_MAX: Final = 3


class ComparisonBuilder:
    """Takes all of a batch's rows in order. `by` defaults to the varied names.

    A batch that has grades or repetitions, but varies nothing, then has one group. One with a pick
    never pools its variants, because they have run different tasks.

    Raises:
        ConfigError: the process is not a batch, or has no such columns.
    """

    def __init__(self, batch: Process, by: Sequence[str] = ()) -> None:
        self._columns = _chosen_columns(batch, by)
        self._batch = batch
        self._progress = progress_of(batch)
        vary = self._progress.vary
        names = varied_names(vary)
        self._variants = [tuple((name, row[name]) for name in names) for row in combinations(vary)]
        self._groups: dict[Group, Group] = {}
        self._rows = Rows()
        self._has_pick = self._progress.pick is not None
        self._baseline_names = names if self._has_pick else []
        """The names whose values select the group from which others differ, if not the best."""
        self._pick_results: list[TaskResult] = []
        self._has_default_energy = False

    def add(self, row: Task) -> None:
        """Adds the next row; raises `ConfigError` if the columns have too many values."""
        variant = self._variants[len(self._rows) % len(self._variants)]
        steps = len(self._progress.steps)
        group, is_graded = self._group_of(row.values), self._progress.is_graded
        result = for_pick(row.result) if self._has_pick else row.result
        self._rows.append(kept_row(group, variant, result, steps, is_graded=is_graded))
        self._has_default_energy |= result.has_default_energy
        if self._has_pick:
            self._pick_results.append(result)

    def comparison(self, *, has_energy_meter: bool = False) -> Comparison:
        """Compares the rows that have been added.

        `has_energy_meter` says that a hardware counter measured the jobs' own energy.
        """
        counts = self._counts(self._rows)
        self._mark_old_default_energy(counts)
        scale = self._grade_scale(counts)
        groups = self._ranked(counts, scale)
        is_unknown = is_best_unknown([counts.attempted[group.values] for group in groups], scale)
        if any(counts.attempted[group.values].runs > group.runs for group in groups):
            groups = [_with_possible_scores(group, counts, scale) for group in groups]
        estimates = list(self._estimated_energy(has_energy_meter))
        omissions = list(self._uncounted_calls(counts))
        notes: list[str] = []
        if not self._has_pick:  # A pick's statements name its unscored runs.
            notes += [*self._value_notes(counts.left_out), *self._exclusion_notes(counts)]
        if counts.compared_tasks:
            if is_unknown and not self._baseline_names:
                notes.append("no value is named as the winner: unscored runs could change the lead")
            if any(map(_is_noise_by_correction, groups)):
                notes.append(
                    "within noise corrects for comparing several values, so it can apply although "
                    "an interval excludes 0"
                )
            notes += self._method_notes(counts)
            if estimates:
                notes.append(f"energy is only estimated: {'; '.join(estimates)}")
            if any(group.has_default_energy for group in groups):
                notes.append(self._default_energy_note())
        return Comparison(
            columns=self._columns,
            groups=tuple(self._with_pick_states(self._with_extra_tries(groups))),
            is_paired=not (self._ordinary_columns() or self._has_own_tasks(counts)),
            compared_tasks=counts.compared_tasks,
            excluded_tasks=counts.excluded_tasks,
            is_energy_estimated=bool(estimates),
            has_uncounted_calls=bool(omissions),
            notes=(*notes, *omissions),
            is_best_unknown=is_unknown or bool(self._baseline_names),
            pick=self._pick_summary(),
            is_partial=is_partial(self._progress),
        )

    def _mark_old_default_energy(self, counts: Counts) -> None:
        """Rows from releases up to 0.6.0 do not say which of them called an unlisted model."""
        if not self._has_default_energy and rests_on_default(
            self._batch.models, self._batch.used_uj
        ):
            for tally in counts.tallies.values():
                tally.has_default_energy = True

    def _pick_summary(self) -> PickSummary | None:
        if not self._has_pick:
            return None
        report = pick_report(self._progress, enumerate(self._pick_results, 1))
        return pick_summary(self._batch, report)

    def _ranked(self, counts: Counts, scale: GradeScale | None) -> list[ComparedGroup]:
        if (pick := self._progress.pick) is None:
            return ranked_groups(counts.tallies.values(), scale)
        # Without a choice, any one variant stands for its part of the table.
        chosen = variants(self._progress.vary)[pick.choice or 0]
        return self._groups_from(chosen, counts, scale, is_first=pick.choice is not None)

    def _groups_from(
        self,
        chosen: Mapping[str, str],
        counts: Counts,
        scale: GradeScale | None,
        *,
        is_first: bool = True,
    ) -> list[ComparedGroup]:
        """Ranks the groups, so that each differs from the one with the `chosen` values.

        With the columns `topic, model` and the chosen model `a`, the baseline of `(maths, b)` is
        `(maths, a)`. Groups that share a baseline are ranked together, and it leads if `is_first`.
        """
        parts: dict[Group, list[GroupTally]] = {}
        for values, tally in counts.tallies.items():
            baseline = tuple(map(chosen.get, self._columns, values, strict=True))
            parts.setdefault(baseline, []).append(tally)
        groups: list[ComparedGroup] = []
        for baseline, tallies in parts.items():
            if not is_first:
                groups += ranked_groups(tallies, scale)
            elif counts.tallies[baseline].runs:
                groups += ranked_groups(tallies, scale, first=baseline)
            else:  # The others have nothing to differ from.
                groups += map(_without_difference, ranked_groups(tallies, scale))
        return sorted(groups, key=lambda group: not group.runs)

    def _has_own_tasks(self, counts: Counts) -> bool:
        """Returns whether the variants of a pick may be compared on different tasks."""
        return is_partial(self._progress) or (self._has_pick and bool(counts.unscored_runs))

    def _with_pick_states(self, groups: list[ComparedGroup]) -> list[ComparedGroup]:
        if (pick := self._progress.pick) is None:
            return groups
        names = varied_names(self._progress.vary)
        numbers = {
            tuple(values[name] for name in names): number
            for number, values in enumerate(variants(self._progress.vary))
        }
        places = [self._columns.index(name) for name in names]
        marked: list[ComparedGroup] = []
        for group in groups:
            number = numbers[tuple(group.values[place] for place in places)]
            marked.append(replace(group, pick_state=variant_state(pick, number)))
        return marked

    def _counts(self, rows: Rows) -> Counts:
        floor = self._progress.grade_floor
        return Counts(rows, len(self._variants), floor, has_pick=self._has_pick)

    def _grade_scale(self, counts: Counts) -> GradeScale | None:
        if (floor := self._progress.grade_floor) is None:
            return None
        grades = [grade for runs in counts.attempted.values() for grade in runs.grades]
        return GradeScale([floor, *grades], self._progress.grade_max)

    def _with_extra_tries(self, groups: list[ComparedGroup]) -> list[ComparedGroup]:
        """Adds each group's score in a second comparison, in which extra tries count."""
        if not any(row.has_extra_tries for row in self._rows.without_costs):
            return groups
        rows = map(self._rows.__getitem__, range(len(self._rows)))
        counts = self._counts(Rows(row.with_extra_tries() for row in rows))
        scores = {
            group.values: ScoreWithExtraTries(
                runs=group.runs, solved=group.solved, share=group.share, grade=group.grade
            )
            for group in ranked_groups(counts.tallies.values(), self._grade_scale(counts))
            if group.share is not None
        }
        return [replace(group, with_extra_tries=scores.get(group.values)) for group in groups]

    def _group_of(self, row: Mapping[str, str]) -> Group:
        """Returns one object for all rows of a group, because values can be long."""
        values = tuple(row.get(column, "") for column in self._columns)
        if values not in self._groups:
            if len(self._groups) >= max(GROUPS_MAX, len(self._variants)):
                raise ConfigError(
                    f"cannot compare over {GROUPS_MAX:,} values of {', '.join(self._columns)}",
                    code="MX1006",
                    hint="choose a column whose values many tasks share",
                )
            self._groups[values] = values
        return self._groups[values]

    def _ordinary_columns(self) -> list[str]:
        """Returns the chosen columns in which all rows of a task have the same value."""
        varied = added_columns(self._progress.vary, self._progress.columns)
        return [column for column in self._columns if column not in varied]

    def _value_notes(self, left_out: Sequence[Value]) -> Iterator[str]:
        """Names the values that are left out, and says how to correct one."""
        if not left_out:
            return
        labels = group_labels([[f"{name}={value}"] for name, value in left_out[:_NAMED_GROUPS_MAX]])
        if more := len(left_out) - len(labels):
            labels.append(f"and {more:,} more")
        yield f"left out, with no scored run: {', '.join(labels)}"
        if self._batch.outcome in (None, "finished"):  # Otherwise, its stop is the likely cause.
            yield (
                "if a value is misspelt, run a new batch with only the right one, "
                "so that the others are not paid for again"
            )

    def _exclusion_notes(self, counts: Counts) -> Iterator[str]:
        """Counts the tasks that are left out, and says how that can favour a value."""
        progress = self._progress
        outside_pilot = min(counts.unattempted_tasks, progress.outside_pilot // len(self._variants))
        excluded = counts.excluded_tasks - outside_pilot
        if excluded:
            tasks = format_count(excluded, "task")
            where = " under every compared value and repetition" if progress.vary else ""
            yield f"{tasks} left out: not scored{where}, or only by an extra try"
        if counts.escalating_tasks:
            tasks = format_count(counts.escalating_tasks, "task")
            yield (
                f"the shares may be far too high: wrong answers in {tasks} are left out, "
                "because their escalation is unfinished"
            )
        if counts.unscored_runs and self._columns:
            labels = dict(zip(counts.tallies, group_labels([*counts.tallies]), strict=True))
            named = counts.unscored_runs.most_common(_NAMED_GROUPS_MAX)
            parts = [f"{count:,} of {labels[values]}" for values, count in named]
            if len(named) < len(counts.unscored_runs):
                parts.append("…")
            yield f"runs that ended without a score: {'; '.join(parts)}"

    def _method_notes(self, counts: Counts) -> Iterator[str]:
        if self._has_own_tasks(counts):
            yield "each variant has its own tasks, and a difference uses those that both have run"
        if counts.has_extra_tries:
            yield "the ranking and the costs leave out extra tries"
        if counts.runs_without_grade:
            answers = format_count(counts.runs_without_grade, "rejected answer")
            yield f"{answers} without a number got the grade {self._progress.grade_floor:g}"
        if counts.interruptions:
            attempts = format_count(counts.interruptions, "interrupted attempt")
            yield f"the cost of {attempts} is left out"
        if (scores := self._progress.scores) and scores.replaced_judge_cost != NO_JUDGE_COST:
            yield "the costs include the model calls of only the latest judging of each answer"
        if self._baseline_names:
            if others := [one for one in self._columns if one not in self._baseline_names]:
                yield f"each difference is between rows with the same {', '.join(others)}"
        elif ordinary := self._ordinary_columns():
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
        models = [one for one in self._batch.models if one.calls_or_reuses and one.energy_kind]
        hosted = [model for model in models if not is_local_server(model.energy_kind)]
        if hosted:
            factor = max(UNCERTAINTY_FACTORS.get(model.energy_kind, 0) for model in hosted)
            yield "models from tokens" + (f", within a factor of {factor}" if factor else "")
        if len(hosted) < len(models):
            yield "model servers from CPU time"
        if not has_energy_meter:
            yield "jobs from CPU time"

    def _default_energy_note(self) -> str:
        models = (model for model in self._batch.models if model.energy_kind == "default_estimate")
        names = ", ".join(dict.fromkeys(model.model for model in models if model.energy_uj))
        return f"not ranked by energy, for lack of an estimate or a tariff: {names}"

    def _uncounted_calls(self, counts: Counts) -> Iterator[str]:
        models = self._batch.models
        if uncounted := uncounted_text(models):
            yield f"not counted: {uncounted}"
        if unpriced := [model.model for model in models if model.calls and not model.cost_source]:
            yield f"not counted: the dollars of {', '.join(unpriced)}"
        if unrated := [model.model for model in models if model.calls and not model.energy_kind]:
            yield f"not counted: the energy of {', '.join(unrated)}"
        if counts.has_unconfirmed_calls:
            yield "not counted: unconfirmed calls, whose usage is unknown"
        if counts.runs_without_calls:
            runs = format_count(sum(tally.runs for tally in counts.tallies.values()), "run")
            yield f"no model call was counted in {counts.runs_without_calls:,} of {runs}"


def _is_noise_by_correction(group: ComparedGroup) -> bool:
    """Returns whether a difference is within noise, although the interval shown excludes 0."""
    shown = group.grade_difference or group.difference
    if shown is None or not group.is_within_noise:
        return False
    return not shown.low <= 0 <= shown.high


def _without_difference(group: ComparedGroup) -> ComparedGroup:
    return replace(group, difference=None, grade_difference=None, is_within_noise=None)


def _with_possible_scores(
    group: ComparedGroup, counts: Counts, scale: GradeScale | None
) -> ComparedGroup:
    attempted = counts.attempted[group.values]
    if not attempted.runs:
        return group
    has_one_variant = counts.tallies[group.values].has_one_variant
    return replace(
        group,
        possible_share=attempted.share().rounded(),
        possible_grade=attempted.grade(scale).rounded() if scale and scale.is_known else None,
        possible_pass_at_k=attempted.pass_at_k() if has_one_variant else {},
    )


def _chosen_columns(batch: Process, by: Sequence[str]) -> tuple[str, ...]:
    progress = batch.batch
    if not (progress and (progress.columns or (progress.is_graded and not by))):
        raise ConfigError(
            f"{batch.name!r} is not a batch with a task list, so it has no columns to compare",
            code="MX1009",
            hint="submit it with --tasks and --vary",
        )
    columns: list[str] = []
    for text in by or varied_names(progress.vary):
        columns += [text] if text in progress.columns else text.split(",")
    if not (columns or progress.vary or progress.is_graded):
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
    if progress.pick is not None:
        columns += varied_names(progress.vary)
    return tuple(dict.fromkeys(columns))
