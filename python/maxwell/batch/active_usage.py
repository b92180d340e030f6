"""Adds the usage of a batch's active jobs to its totals."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.batches import split_member_name
from maxwell.records.model_bill import Bill, last_errors, with_last_errors

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.api.models import Process


def _with_jobs(batch: Process, jobs: Iterable[Process]) -> Process:
    """Returns the status of a batch with the usage and the held calls of `jobs` added."""
    parts = [batch, *jobs]
    waits = [part.call_wait for part in parts if part.call_wait is not None]
    oldest = max(waits, key=lambda wait: wait.waited_ms, default=None)
    bill = Bill(model for part in parts for model in part.models)
    progress = batch.batch
    if progress and progress.standing is None:
        standings = (wait.standing for wait in waits if wait.standing is not None)
        if standing := min(standings, key=lambda one: one.weight_ppm, default=None):
            progress = replace(progress, standing=standing)
    return replace(
        batch,
        batch=progress,
        call_wait=oldest and replace(oldest, calls=sum(wait.calls for wait in waits)),
        energy_uj=sum(part.energy_uj for part in parts),
        used_uj=sum(part.used_uj for part in parts),
        bits_q32=sum(part.bits_q32 for part in parts),
        paid_credits=sum(part.paid_credits for part in parts),
        earned_credits=sum(part.earned_credits for part in parts),
        models=with_last_errors(bill.models(), last_errors(batch.models)),
    )


def with_active_usage(processes: Sequence[Process], *, remote_only: bool = False) -> list[Process]:
    """Adds the usage of the active jobs in a list to their batches in that list.

    With `remote_only`, skips the jobs on a batch's own node, which has already added them.
    """
    batches = {p.name: p for p in processes if p.batch and p.outcome is None}
    members: defaultdict[str, list[Process]] = defaultdict(list)
    for job in processes if batches else ():
        name, index = split_member_name(job.name)
        if (batch := batches.get(name)) is None or job.batch or job.outcome is not None:
            continue
        is_added = remote_only and job.node == batch.node
        if batch.batch and index <= batch.batch.count and not is_added:
            members[name].append(job)
    return [_with_jobs(p, members[p.name]) if batches.get(p.name) is p else p for p in processes]
