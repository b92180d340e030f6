"""Describes the score that `maxwell audit` has recomputed."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from maxwell.batch.views.code_format import code_rows
from maxwell.batch.views.pick_summary import CAN_BE_WRONG, choice_row, rival_lines
from maxwell.batch.views.scores import solved_text
from maxwell.records.function_command import function_of
from maxwell.units import format_cost, format_count, format_energy
from maxwell.util.printable_text import escaped
from maxwell.views.discount_format import reuse_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.market.audit.result import SignedScore
    from maxwell.records.score_tally import Tally

_DIGEST_NOTE: Final = "(of the rows; to compare them with a file, pass --tasks)"


def score_rows(score: SignedScore) -> Iterator[tuple[str, str]]:
    """Yields labelled lines, in which the run's own text is escaped."""
    total = score.total
    yield "score", f"{escaped(score.name)}: {_score_text(total, score)}"
    labels = [_label(variant) for variant in score.variants]
    for label, variant in zip(labels, score.variants, strict=True):
        yield "", f"{label}: {_score_text(variant, score)}; {_cost_text(variant)}"
    if total.outside_pilot:
        yield "pilot", _pilot_text(score)
    if score.is_partial:
        yield "partial", "the table is partial: under --pick, not every variant ran every task"
    if (pick := score.pick) is not None:
        uses_grades = pick.takes_grades and total.mean_grade is not None
        yield choice_row(pick, labels, uses_grades=uses_grades)
        yield from (("", line) for line in (*rival_lines(pick, labels), CAN_BE_WRONG))
    cost = _cost_text(total)
    if score.billed_microusd != total.cost_microusd:
        cost += f"; the batch's whole bill is {format_cost(score.billed_microusd)}"
    yield "cost", cost
    if score.reused or score.replay:
        yield "replies", reuse_text(score.reused, score.reused_microusd, score.replay)
    started = f"started {score.started_at}, " if score.started_at else ""
    yield "time", escaped(f"{started}signed {score.signed_at} by Maxwell {score.version}")
    yield "tasks", f"{_size_text(score)}, with SHA-256 {score.tasks_sha256} {_DIGEST_NOTE}"
    if total.unscored_in_pilot:
        names = escaped(", ".join(total.unscored_names))
        more = total.unscored_in_pilot - len(total.unscored_names)
        yield "unscored", f"{names} and {more:,} more" if more else names
    yield "attempts", _attempts_text(score)
    for command in score.commands:
        yield "command", escaped(str(function_of(command) or shlex.join(command)))
    for judge in score.judges[:-1]:
        yield "judge", f"replaced: {_judge_text(judge)}"
    yield "judge", _judge_text(score.judges[-1]) if score.judges else "none recorded"
    yield from code_rows(score.code)


def _label(variant: Tally) -> str:
    return escaped(" ".join(f"{name}={value}" for name, value in variant.values.items()))


def _size_text(score: SignedScore) -> str:
    """Counts the tasks as the report does, in which a task has a run for each variant."""
    rows = score.rows_per_task
    if rows <= 1:
        return f"{score.total.tasks:,}"
    sizes = [format_count(score.total.tasks // rows, "task")]
    variants = max(1, len(score.variants))
    if len({variant.tasks for variant in score.variants}) > 1:  # Only some values are repeated.
        sizes.append(format_count(rows, "run"))
    else:
        counts = {"variant": variants, "repetition": rows // variants}
        sizes += [format_count(count, noun) for noun, count in counts.items() if count > 1]
    return " × ".join(sizes)


def _pilot_text(score: SignedScore) -> str:
    total = score.total
    rows = format_count(total.tasks, "run" if score.rows_per_task > 1 else "task")
    return (
        f"the score covers {total.tasks - total.outside_pilot:,} of {rows}; the pilot left out the "
        f"other {total.outside_pilot:,}, which never started"
    )


def _score_text(tally: Tally, score: SignedScore) -> str:
    solved = solved_text(tally.solved, is_unjudged=bool(score.code and not score.code.judges))
    unscored = tally.unscored_in_pilot
    text = f"{solved}, {tally.unsolved:,} unsolved, {unscored:,} unscored"
    if tally.skipped:
        text += f", {tally.skipped:,} skipped"
    if tally.extra_tries:
        text += f"; {tally.solved_without_extra_tries:,} solved without extra tries"
    if tally.mean_grade is not None:
        text += f"; mean grade {tally.mean_grade:.4g}"
    return text


def _cost_text(tally: Tally) -> str:
    cost = format_cost(tally.cost_microusd)
    if tally.unconfirmed_microusd:
        cost += f" ({format_cost(tally.unconfirmed_microusd)} unconfirmed)"
    return f"{cost}, {format_energy(tally.energy_uj)}"


def _attempts_text(score: SignedScore) -> str:
    total = score.total
    runs = format_count(score.resumes, "resume"), format_count(score.retries, "retry", "retries")
    counts = (
        format_count(total.extra_tries, "extra try", "extra tries"),
        *(runs if score.started_at else ()),  # Without the first run, the history is incomplete.
        format_count(score.replaced_judges, "replaced judge"),
        format_count(total.replaced_verdicts, "replaced verdict"),
    )
    return f"{total.attempts:,}, with {', '.join(counts)}"


def _judge_text(judge: str) -> str:
    return escaped(str(function_of(judge) or judge))
