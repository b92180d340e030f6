"""Continues an exited job with its judge.

The judge is a new process tree, in a new sandbox or VM, so nothing that the job left running can
reach it. It keeps the job's number, logs, limits and bill, and clients see one exit: the verdict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.node.storage.checkpoints import apply_continuation

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.storage.state import PersistentState


def add_judge(
    engine: AuctionEngine, persistent: PersistentState, entry: ProcessEntry, *, is_deferred: bool
) -> ProcessEntry | None:
    """Replaces a process that has `judge.is_next` set, and returns its pending judge.

    A deferred judge is only stored, and runs in the next boot.
    """
    job = persistent.save_for_judge(entry)
    engine.forget(entry)
    if is_deferred:
        return None
    judge = engine.add(entry.config, entry.admitted, job, number=entry.number)
    if job.continuation is not None:
        apply_continuation(judge)
    return judge
