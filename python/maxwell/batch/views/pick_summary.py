"""States which variant `--pick` chose, which *rivals* could still replace it, and what it saved."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from maxwell.batch.views.advice import next_step
from maxwell.batch.views.estimates import higher_total_microusd
from maxwell.batch.views.pick_text import (
    failure_clauses,
    is_partial,
    missing_rows,
    table_size_text,
    variant_labels,
)
from maxwell.config.variants import variants
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.comparison import PickSummary
from maxwell.records.pick import MARGIN_POINTS
from maxwell.units import format_cost, format_count
from maxwell.views.limit_advice import cost_argument
from maxwell.views.number_format import joules
from maxwell.views.pilot_limit import pilot_option

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.pick import Pick, PickReport

CAN_BE_WRONG: Final = (
    "the pick can be wrong: an early end is no proof, and the pick's score tends to be too high"
)
_NAMED_RIVALS_MAX: Final = 8


def pick_summary(batch: Process, report: PickReport) -> PickSummary:
    """Combines the pick in a batch's status with the figures of its rows."""
    progress = progress_of(batch)
    pick = progress.pick
    assert pick is not None, "BUG: the batch picks nothing"
    values = variants(progress.vary)
    labels = variant_labels(progress.vary)
    statements = [
        ": ".join(choice_row(pick, labels, uses_grades=report.uses_grades)),
        *rival_lines(pick, labels),
        *(f"errors: {clause}" for clause in failure_clauses(progress)),
        *_doubts(batch, pick, report),
        _saving(progress, pick, report),
        next_step(batch) if _is_interrupted(batch, pick) else _completion(batch),
    ]
    return PickSummary(
        goal=pick.goal,
        margin=_margin(pick),
        cost_unit="usd" if pick.is_priced else "joule",
        values=None if pick.choice is None else values[pick.choice],
        open_rivals=tuple(values[rival] for rival in pick.rivals),
        is_decided=pick.is_decided,
        skipped=progress.skipped,
        saved_microusd=report.saved_microusd,
        saved_uj=report.saved_uj,
        statements=tuple(filter(None, statements)),
    )


def choice_row(pick: Pick, labels: Sequence[str], *, uses_grades: bool) -> tuple[str, str]:
    """Returns a title, and the pick with its goal. `labels` has one for each variant."""
    goal = _goal_text(pick, uses_grades=uses_grades)
    if pick.choice is None:
        return "no pick", f"too few runs have a score to find {goal}"
    return "pick" if pick.is_decided else "pick so far", f"{labels[pick.choice]}, as {goal}"


def rival_lines(pick: Pick, labels: Sequence[str]) -> Iterator[str]:
    """Names the variants that could still replace the pick."""
    if pick.choice is None:
        return
    yield f"open rivals: {_listed(pick.rivals, labels) or 'none'}"
    if pick.unscored:
        yield f"not considered, with too few scored runs: {_listed(pick.unscored, labels)}"
    if pick.unranked:
        names = _listed(pick.unranked, labels)
        yield f"may be the cheapest, but not ranked by cost: {names}"


def _margin(pick: Pick) -> float | None:
    if pick.goal == "best":
        return None
    return MARGIN_POINTS if pick.margin is None else pick.margin


def _goal_text(pick: Pick, *, uses_grades: bool) -> str:
    if (margin := _margin(pick)) is None or pick.choice in pick.unranked:
        return "the best by mean grade" if uses_grades else "the best by share solved"
    cheapest = f"the cheapest in {'dollars' if pick.is_priced else 'joules'}"
    if uses_grades:
        return f"{cheapest} within {margin:g} of the best mean grade"
    return f"{cheapest} within {margin:g} {'point' if margin == 1 else 'points'} of the best"


def _listed(chosen: Sequence[int], labels: Sequence[str]) -> str:
    named = [labels[variant] for variant in chosen[:_NAMED_RIVALS_MAX]]
    if more := len(chosen) - len(named):
        named.append(f"and {more:,} more")
    return "; ".join(named)


def _doubts(batch: Process, pick: Pick, report: PickReport) -> Iterator[str]:
    progress = progress_of(batch)
    if pick.choice is None:
        return
    if batch.outcome is not None and not pick.has_ended:
        yield f"the batch stopped {'with rivals still open' if pick.rivals else 'before its end'}"
    elif batch.outcome is not None and any(report.variants[n].skipped for n in pick.rivals):
        yield "later results or costs have reopened rivals, so a resume could change the pick"
    elif batch.outcome is not None and pick.rivals:
        tasks = "the pilot's tasks" if progress.outside_pilot else "the tasks"
        yield f"{tasks} ran out with rivals still open, so more tasks could change the pick"
    if not progress.succeeded:
        yield "no run has solved its task, so the pick says little"
    if progress.is_graded and not report.uses_grades:
        yield "the pick ignores the grades, because they need --pick-margin"
    compared = (one for number, one in enumerate(report.variants) if number not in pick.unscored)
    if errors := sum(variant.errors for variant in compared):
        runs = format_count(errors, "unscored run")
        yield f"the pick counts {runs} as unsolved, so it can change after a resume"
    yield CAN_BE_WRONG


def _saving(progress: BatchProgress, pick: Pick, report: PickReport) -> str:
    if not is_partial(progress):
        return "no run was skipped, so the pick saved nothing"
    runs = table_size_text(progress)
    if not progress.skipped or pick.choice is None:
        ended = progress.succeeded + progress.failed
        return f"the table is partial, with {ended:,} of {runs}"
    saved = joules(report.saved_uj)
    if report.saved_microusd:
        saved = f"{format_cost(report.saved_microusd)} and {saved}"
    skipped = f"skipping {progress.skipped:,} of {runs}"
    return f"the table is partial: {skipped} saved an estimated {saved}"


def _is_interrupted(batch: Process, pick: Pick) -> bool:
    """Returns whether the batch stopped before the pick had all the runs that it asked for."""
    if batch.outcome is None or pick.is_decided or not progress_of(batch).has_unfinished:
        return False
    if batch.cause == "kill_requested" or batch.paused_by_user:
        return True
    if pick.failures:
        return False  # Until their cause is repaired, more runs would fail.
    return not pick.has_ended or batch.outcome != "finished"


def _completion(batch: Process) -> str:
    progress = progress_of(batch)
    if batch.outcome is None or not (is_partial(progress) and progress.can_run_again):
        return ""
    if progress.pick is not None and progress.pick.failures:
        return ""  # Until their cause is repaired, more runs would fail.
    command = f"maxwell resume {shlex.quote(batch.name)} --pick none{pilot_option(progress)}"
    rows = missing_rows(progress)
    if (higher := higher_total_microusd(batch, rows, is_exhausted=False)) is not None:
        command += f" --total-spend-max {cost_argument(higher)}"
    return f"to complete the table, run `{command}`"
