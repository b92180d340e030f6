"""Explains why a trial is paused, and detects mistakes in the set-up of a race."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.race.progress import WARM_UP_REPORTS
from maxwell.views.number_format import joules, seconds

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.race.config import RaceConfig
    from maxwell.race.trial import Trial

UNMATCHED_LINES_MAX: Final = 50
"""A race warns once a trial has printed this many lines and no trial has reported a value."""


def value_text(value: float) -> str:
    return f"{value:.6g}"


def effort_text(trial: Trial, effort_uj: int) -> str:
    """Describes part of a trial's effort: as energy, or as time if the trial mostly sleeps."""
    share = effort_uj / max(1, trial.progress.effort_uj)
    if 2 * trial.metered_uj >= trial.progress.effort_uj:
        return joules(round(share * trial.metered_uj))
    return seconds(share * trial.asleep_s)


def pause_reason(trial: Trial, group_best: float, sign: int, instead: Sequence[Trial]) -> str:
    """Describes a trial's progress, and the trials that run in its place."""
    progress = trial.progress
    if not progress.reports:
        why = f"it reported no value in {effort_text(trial, progress.effort_uj)}"
    elif not math.isfinite(progress.best):
        why = "it reported no finite value"
    else:
        trend = f"improved by {value_text(progress.gain)}" if progress.gain else "did not improve"
        why = f"its best value, {value_text(sign * progress.best)}, {trend} in its last "
        why += effort_text(trial, progress.window_uj)
        if progress.best > group_best:
            why += f" and is behind {value_text(sign * group_best)}"
        if trial.last_value is not None and not math.isfinite(trial.last_value):
            why += f"; its latest value is {sign * trial.last_value}"
    if not instead:
        return why
    other = instead[0]
    if other.turn is not None and other.turn.purpose == "improve":
        return f"{why}; {other.name} is expected to gain more per joule"
    return f"{why}; {other.name} gets an exploratory turn"


def race_warnings(config: RaceConfig, trials: Sequence[Trial]) -> Iterator[tuple[str, str]]:
    """Yields `(kind, text)` for each problem that the started trials show."""
    has_value = any(math.isfinite(trial.progress.best) for trial in trials)
    for trial in trials:
        reader, progress = trial.reader, trial.progress
        source = trial.name if trial.spec.judge is None else f"the judge of {trial.name}"
        if reader.unreadable is not None:
            yield (
                "unreadable",
                f"the pattern captured {reader.unreadable!r} from {source}, which is not a plain "
                "number; capture only the digits, with a point as the decimal separator",
            )
        if reader.ambiguous_line is not None:
            yield (
                "ambiguous",
                f"the pattern matches more than one value in {reader.ambiguous_line!r} from "
                f"{source}, and only the last counts; put the metric's full name in the pattern",
            )
        if reader.long_lines:
            yield "long lines", f"{source} printed lines over 4 KiB, which are not searched"
        if trial.judge_problem:
            yield "judge", f"{source} did not complete: {trial.judge_problem}"
        is_conclusive = reader.lines >= UNMATCHED_LINES_MAX or progress.has_finished
        is_unmatched = not reader.has_matched and (
            not progress.reports or trial.spec.judge is not None
        )
        if not has_value and is_unmatched and (is_conclusive or progress.reports > WARM_UP_REPORTS):
            seen = f"last printed {reader.last_line!r}" if reader.last_line else "printed nothing"
            yield "no match", f"nothing has matched '{config.pattern.pattern}' yet; {source} {seen}"
        is_long_enough = progress.is_done and progress.reports > 2 * WARM_UP_REPORTS
        if trial.has_succeeded and is_long_enough and progress.warm_up_uj > progress.effort_uj / 2:
            yield (
                "start-up",
                f"start-up took more than half of the energy of {trial.name}; racing saves little "
                "on such short trials",
            )
