"""Decides when to give up on silent and idle trials, and whether there is room for another."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.energy.cgroup_limits import available_memory_bytes, group_limits
from maxwell.race.diagnostics import effort_text
from maxwell.views.number_format import seconds

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.race.trial import Trial

IDLE_TIMEOUT_S: Final = 30.0
"""How long a trial may sleep without output before it counts as idle."""
MODEL_CALL_TIMEOUT_S: Final = 600.0
"""The same for a trial that calls models, because one call can take minutes."""
SILENT_SUCCESSES_MAX: Final = 3
SILENT_EXITS_MAX: Final = 20
MEMORY_HEADROOM: Final = 2
"""A new trial starts only if this multiple of the largest trial's memory is available."""


def is_idle(trial: Trial) -> bool:
    """Returns whether a trial has been asleep for long during its turns."""
    calls_models = trial.job is not None and bool(trial.job.status.models)
    return trial.idle_s >= (MODEL_CALL_TIMEOUT_S if calls_models else IDLE_TIMEOUT_S)


def reason_to_give_up(trial: Trial, leader: Trial, *, is_stalled: bool, warm_up_uj: int) -> str:
    """Returns why a silent or idle trial should get no more turns, or an empty string.

    `is_stalled` says whether it has stalled while it holds a resource that queued trials need.
    """
    progress = trial.progress
    counted_uj = progress.effort_uj if trial.asleep_s >= IDLE_TIMEOUT_S else trial.metered_uj
    if not math.isfinite(progress.best) and counted_uj >= warm_up_uj:
        effort = effort_text(trial, progress.effort_uj)
        return f"it reported no finite value in {effort} (see --warm-up)"
    is_beaten = leader.progress.is_done or (is_stalled and trial is not leader)
    if is_beaten and math.isfinite(leader.score) and is_idle(trial):
        return f"it was idle for {seconds(trial.idle_s)}, and {leader.name} has the best value"
    return ""


def is_pattern_hopeless(trials: Sequence[Trial], used_uj: int, warm_up_uj: int) -> bool:
    """Returns whether a race without any value should end instead of spending its budget."""
    exited = [trial for trial in trials if trial.progress.is_done and not trial.progress.reports]
    return (
        used_uj >= 2 * warm_up_uj
        or sum(trial.has_succeeded for trial in exited) >= SILENT_SUCCESSES_MAX
        or len(exited) >= SILENT_EXITS_MAX
    )


def has_free_memory(sizes_bytes: Sequence[int]) -> bool:
    """Returns whether this machine can hold another trial beside trials of the given sizes."""
    needed = MEMORY_HEADROOM * max(sizes_bytes, default=0)
    limit = group_limits().memory_bytes
    if limit is not None and sum(sizes_bytes) + needed > limit:
        return False
    return available_memory_bytes() >= needed
