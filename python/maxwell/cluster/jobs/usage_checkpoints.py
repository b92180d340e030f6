"""Replicates the usage of running jobs to their rows, and corrects it after a loss.

A *checkpoint* here is the usage to assume if this node fails now, so that a restart elsewhere stays
within the job's limits. The engine sends each one, and gets `Replicated` once the row has it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.lost_bills import with_late_usage
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.config import ProcessConfig
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.models import Process
    from maxwell.records.job_usage import JobUsage

TIMEOUT_S: Final = 10.0
"""Time to wait for the write. The engine resends a checkpoint that is not confirmed."""
LATE_USAGE_POLL_S: Final = 1.0


async def store_checkpoint(
    member: MemberContext, engine: EngineClient, checkpoint: messages.Checkpoint
) -> None:
    """Writes a job's usage to the cluster store, then confirms the write to the engine."""
    writes = [_store(member, checkpoint.name, checkpoint.version, checkpoint.usage)]
    row = member.jobs.get(checkpoint.name)
    # A job that cannot follow its account continues within the node's offline share.
    is_left_behind = member.ledger.has_yielded and row is not None and row.restart == "never"
    if checkpoint.awaits_ledger and not is_left_behind:
        writes.append(member.ledger.flush())
    if all(await asyncio.gather(*writes)):
        with suppress(MaxwellError):  # the node is stopping
            await engine.request(
                messages.Replicated(checkpoint.pid, checkpoint.version), messages.Done
            )


async def store_first_checkpoint(
    member: MemberContext, engine: EngineClient, process: ProcessConfig, prior: JobUsage
) -> None:
    """Stores what an attempt may use before its first report, which a partition could prevent.

    Raises:
        NodeError: MX2030 if the write is not confirmed.
    """
    bound = await engine.request(messages.BoundUsage(process, prior), messages.UsageBound)
    if not await _store(member, process.name, 0, bound.usage):
        raise NodeError(f"cluster request timed out: {process.name!r} cannot start", code="MX2030")


async def _store(member: MemberContext, name: str, version: int, usage: JobUsage) -> bool:
    """Returns whether the usage was stored; never if a newer attempt has replaced this node's."""
    reconciler = member.reconciler
    attempt = reconciler.attempts.get(name)
    if attempt is None:
        return False
    position = attempt.fence, version

    def is_current(row: JobRow) -> bool:
        return attempt.is_for(row) and row.is_claimed

    def update(row: JobRow) -> JobRow:
        if not is_current(row) or row.checkpoint >= position:
            return row
        # An attempt that has spent something must count, even if its node is lost at once.
        return replace(reconciler.with_local_state(row), usage=usage, checkpoint=position)

    def is_stored() -> bool:
        row = reconciler.jobs.get(name)
        return row is not None and is_current(row) and row.checkpoint >= position

    def is_decided() -> bool:
        return attempt.state == "ended" or is_stored()

    reconciler.amend(name, attempt.id, update)
    member.rows.wake()
    await member.rows.wait_until(is_decided, timeout_s=TIMEOUT_S)
    return is_stored()


async def follow_late_usage(
    member: MemberContext, engine: EngineClient, row: JobRow, reported: Process
) -> None:
    """Waits until the bill of an exit that the row has received is final, and stores any change."""
    request = messages.GetUsage(reported.pid, row.name)
    with suppress(MaxwellError):  # The node is stopping, and the row keeps the reservations.
        while not (usage := await engine.request(request, messages.UsageResult)).is_final:  # noqa: ASYNC110 - the engine sends no event
            await asyncio.sleep(LATE_USAGE_POLL_S)
        if usage.job_models and usage.job_models != reported.models:
            now = member.jobs.get(row.name, row)
            change = with_late_usage(now, reported.models, usage.job_models)
            member.rows.amend(row, change)
