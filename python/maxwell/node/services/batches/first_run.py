"""Plans the first run of a new batch: the order of its tasks, its pilot and its pick."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import step_values
from maxwell.config.variants import pilot_rows, rows_per_task
from maxwell.records.pick import Pick
from maxwell.records.run_order import Shuffle

if TYPE_CHECKING:
    from maxwell.config import JobRequest
    from maxwell.node.rpc.messages import Submit

_PICK_SEED: Final = 0
"""A pick needs a random order. A fixed one makes it repeatable."""


def first_cursor(config: JobRequest, request: Submit) -> BatchCursor:
    """Returns the cursor with which a submitted batch starts."""
    cursor = BatchCursor.for_steps(step_values(config))
    vary = request.tasks.vary if request.tasks else {}
    seed = request.shuffle
    if request.pick in ("best", "cheapest"):
        cursor.pick = Pick(goal=request.pick, margin=request.pick_margin)
        seed = _PICK_SEED if seed is None else seed
    if seed is not None:
        size = rows_per_task(vary)
        cursor.shuffle = Shuffle(seed, config.count // size, size)
    cursor.limit_to_pilot(pilot_rows(vary, request.tasks_max), config.count)
    return cursor
