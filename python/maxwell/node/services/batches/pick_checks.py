"""Checks a batch's pick against the settings with which it starts or continues."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.views.threshold import check_takes_threshold
from maxwell.errors import ConfigError
from maxwell.records.function_command import OPTIONAL_GRADE, requires_grade
from maxwell.records.pick_options import NO_PICK, check_margin_unit, check_pick

if TYPE_CHECKING:
    from maxwell.config import JobRequest
    from maxwell.node.rpc.messages import Submit
    from maxwell.records.api.models import Process


def check_next_pick(config: JobRequest, request: Submit, batch: Process) -> None:
    """Raises `ConfigError` if a resume or retry conflicts with the pick that it would have."""
    ended = batch.batch
    assert ended, "BUG: not a batch"
    goal, margin = request.pick, request.pick_margin
    if goal is None and request.solved_min:
        check_takes_threshold(batch)
    if goal is None and ended.pick is not None:
        goal = ended.pick.goal
    gains_grades = requires_grade(config.grade) and not ended.is_graded
    is_same_goal = ended.pick is not None and goal == ended.pick.goal
    if margin is None and ended.pick is not None and is_same_goal and not gains_grades:
        margin = ended.pick.margin  # With new grades, its points would become another unit.
    has_threshold = bool(request.solved_min or ended.solved_min)
    check_pick(goal, margin, ended.vary, escalates=bool(ended.steps), has_threshold=has_threshold)
    is_new_goal = request.pick is not None and not is_same_goal
    if requires_grade(config.grade) or (ended.is_graded and is_new_goal):
        check_margin_unit(goal, margin, has_grades=True)
    elif config.grade != OPTIONAL_GRADE:
        check_margin_unit(goal, margin, has_grades=False)
    if goal not in (None, NO_PICK) and ended.shuffle is None:
        raise ConfigError(
            f"pick: batch {batch.name!r} runs its tasks in the order of their list, which may not "
            "be a fair sample",
            code="MX1009",
            hint="submit it again with --pick; a batch with --shuffle can also begin to pick later",
        )
