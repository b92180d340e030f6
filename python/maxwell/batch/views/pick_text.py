"""Describes the pick of a batch with `--pick`, from the batch's status alone."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.comparison.text_format import group_labels
from maxwell.config.variants import combinations, variants, varied_names
from maxwell.units import format_count
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.variants import Vary
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.comparison import PickState
    from maxwell.records.pick import Pick


def is_partial(progress: BatchProgress) -> bool:
    """Returns whether a batch picks a variant, and has not run all of its rows, or its pilot's."""
    return progress.pick is not None and missing_rows(progress) > 0


def missing_rows(progress: BatchProgress) -> int:
    """Counts the rows that have not ended. A pilot's table has only its own."""
    return progress.count - progress.outside_pilot - progress.succeeded - progress.failed


def table_size_text(progress: BatchProgress) -> str:
    """Counts the runs of a whole table, such as `the pilot's 1,200 runs`."""
    runs = format_count(progress.count - progress.outside_pilot, "run")
    return f"the pilot's {runs}" if progress.outside_pilot else runs


def variant_state(pick: Pick, variant: int) -> PickState:
    """Returns the state of a variant, given its position in `config.variants.variants`."""
    if variant == pick.choice:
        return "pick"
    if variant in pick.unscored:
        return "unscored"
    return "open" if pick.choice is None or variant in pick.rivals else "closed"


def row_states(progress: BatchProgress) -> tuple[PickState, ...]:
    """Returns the state of the variant in each row of one task; empty without a pick."""
    if progress.pick is None:
        return ()
    names = varied_names(progress.vary)
    states: dict[tuple[str, ...], PickState] = {
        tuple(values[name] for name in names): variant_state(progress.pick, variant)
        for variant, values in enumerate(variants(progress.vary))
    }
    return tuple(states[tuple(row[name] for name in names)] for row in combinations(progress.vary))


def variant_labels(vary: Vary) -> Sequence[str]:
    """Names each variant, as in `model=a, style=brief`."""
    names = varied_names(vary)
    return group_labels([[f"{name}={one[name]}" for name in names] for one in variants(vary)])


def pick_clause(progress: BatchProgress) -> str:
    """Names the pick and counts its open rivals, for a line of status. Empty without a pick."""
    if (pick := progress.pick) is None:
        return ""
    if pick.choice is None:
        return "no pick" if pick.has_ended else "no pick yet"
    choice = variant_labels(progress.vary)[pick.choice]
    if pick.is_decided:
        return f"pick: {choice}"
    doubts: list[str] = []
    if pick.rivals:
        doubts.append(format_count(len(pick.rivals), "open rival"))
    if pick.unscored:
        doubts.append(f"{format_count(len(pick.unscored), 'variant')} not considered")
    if pick.unranked:
        doubts.append(f"{format_count(len(pick.unranked), 'variant')} not ranked by cost")
    return f"pick so far: {choice}" + (f" ({', '.join(doubts)})" if doubts else "")


def failure_clauses(progress: BatchProgress) -> list[str]:
    """Names the variants of a pick whose runs an error has left unscored, and says why."""
    if progress.pick is None:
        return []
    labels = variant_labels(progress.vary)
    return [
        f"{labels[one.variant]} has {format_count(one.runs, 'unscored run')} "
        f"({escaped(one.reason)})"
        for one in progress.pick.failures
    ]
