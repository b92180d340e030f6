"""Continues an exited job with its judge.

The judge is a new process tree, in a new sandbox or VM, so nothing that the job left running can
reach it. It keeps the job's number, logs, limits and bill, and clients see one exit: the verdict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.daemon.storage.checkpoints import continue_job

if TYPE_CHECKING:
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry


def start_judge(
    engine: AuctionEngine, persistent: PersistentState, job: ProcessEntry, *, is_deferred: bool
) -> None:
    """Replaces a process that has `awaits_judge` set. A deferred judge runs in the next boot."""
    continuation, usage = persistent.save_for_judge(job), job.usage
    engine.forget(job)
    if is_deferred:
        return
    judge = engine.add(job.config, job.admitted, number=job.number)
    continue_job(judge, continuation)
    judge.restarts, judge.attempts, judge.prior = job.restarts, job.attempts, usage
    judge.folder, judge.registered_s = job.folder, job.registered_s
    judge.paused_by, judge.last_ports = job.paused_by, job.last_ports
    judge.fleet_warnings, judge.bid_reasons = job.fleet_warnings, job.bid_reasons
    judge.replicates_usage = job.replicates_usage
    judge.funds.may_reserve_more = job.funds.may_reserve_more
    if job.epoch:
        engine.processes.set_lease_epoch(judge, job.epoch)
