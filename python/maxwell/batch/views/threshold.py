"""Decides whether a batch has solved the share of its tasks that `--solved-min` requires."""

from __future__ import annotations

import shlex
from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.config.variants import combinations, varied_names
from maxwell.errors import ConfigError
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.judging import NOT_SCORED
from maxwell.records.pick_options import threshold_conflict
from maxwell.records.scored_runs import scored_run
from maxwell.records.threshold import Threshold, parse_solved_min
from maxwell.units import format_count
from maxwell.views.call_table import label

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import Task

_EXIT_CODES: Final = {"reached": 0, "missed": 1, "open": NOT_SCORED}


def check_takes_threshold(process: Process) -> None:
    """Raises `ConfigError` (MX1009) for a single job, and for a batch that picks a variant."""
    if not process.batch:
        raise ConfigError(
            f"solved_min: only for a batch, but {process.name!r} is a single job", code="MX1009"
        )
    if process.batch.pick is not None:
        command = f"maxwell resume {shlex.quote(process.name)} --pick none"
        raise threshold_conflict(f"complete it first, with `{command}`")


class ThresholdBuilder:
    """Takes all of a batch's rows. `solved_min` defaults to the batch's own.

    Raises:
        ConfigError: the process is not a batch, or the percentage is missing or invalid.
    """

    def __init__(self, batch: Process, solved_min: str | None = None) -> None:
        check_takes_threshold(batch)
        self._progress = progress_of(batch)
        if solved_min is None and not self._progress.solved_min:
            raise ConfigError(
                f"solved_min: batch {batch.name!r} was submitted without it",
                code="MX1009",
                hint="pass a percentage, such as 80%",
            )
        self._solved_min = self._progress.solved_min if solved_min is None else solved_min
        self._share_min = parse_solved_min(self._solved_min)
        vary = self._progress.vary
        self._names = varied_names(vary)
        self._variants = [tuple(row[name] for name in self._names) for row in combinations(vary)]
        self._scores = {values: Counter[str]() for values in self._variants}

    def add(self, task: Task) -> None:
        if not self._progress.is_in_pilot(task.index):
            return
        scores = self._scores[self._variants[(task.index - 1) % len(self._variants)]]
        run = scored_run(task.result, len(self._progress.steps))
        if run is None:
            scores["unscored"] += 1
        else:
            scores["solved" if run.is_solved else "unsolved"] += 1

    def threshold(self) -> Threshold:
        """Returns the worst outcome of any combination of values."""
        return min(map(self._threshold_of, self._scores), key=_rank)

    def _threshold_of(self, values: tuple[str, ...]) -> Threshold:
        scores = self._scores[values]
        needed = self._share_min * scores.total()
        if scores["solved"] >= needed:
            outcome = "reached"
        elif scores["solved"] + scores["unscored"] < needed:
            outcome = "missed"
        else:
            outcome = "open"
        return Threshold(
            solved_min=self._solved_min,
            outcome=outcome,
            exit_code=_EXIT_CODES[outcome],
            values=dict(zip(self._names, values, strict=True)),
            runs=scores.total(),
            solved=scores["solved"],
            unscored=scores["unscored"],
        )


def _rank(threshold: Threshold) -> tuple[int, float]:
    """Puts the worst first. The share only chooses which values are named."""
    severity = ("missed", "open", "reached").index(threshold.outcome)
    return severity, threshold.solved / threshold.runs


def threshold_text(threshold: Threshold, progress: BatchProgress) -> str:
    """Gives the outcome in one line."""
    runs = format_count(threshold.runs, "run" if progress.vary else "task")
    if progress.tasks_max is not None:
        runs = f"the pilot's {runs}"
    permille = 1_000 * threshold.solved // threshold.runs  # A miss must not round up to the goal.
    text = f"{threshold.solved:,} of {runs} solved ({permille / 10:g}%)"
    if progress.scores and progress.scores.extra_tries:
        text += " without extra tries"
    if threshold.unscored:
        text += f", and {threshold.unscored:,} unscored"
    if threshold.values:
        values = ", ".join(f"{name}={label(value)}" for name, value in threshold.values.items())
        text += f", for the lowest value, {values}"
    return f"--solved-min {threshold.solved_min} is {threshold.outcome}: {text}"
