"""Replicates the usage of running jobs to the cluster store."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.daemon.rpc import messages
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.daemon.http.engine_client import EngineClient

TIMEOUT_S: Final = 10.0
"""Time to wait for the write. The engine resends a checkpoint that is not confirmed."""


async def store_checkpoint(
    member: MemberContext, engine: EngineClient, checkpoint: messages.Checkpoint
) -> None:
    """Writes a job's usage to the cluster store, then confirms the write to the engine.

    Does nothing if a newer attempt has replaced the attempt on this node.
    """
    reconciler, name = member.reconciler, checkpoint.name
    attempt = reconciler.attempts.get(name)
    if attempt is None:
        return
    position = attempt.fence, checkpoint.version

    def is_current(row: JobRow) -> bool:
        return attempt.is_for(row) and row.state in ("reserved", "running")

    def update(row: JobRow) -> JobRow:
        if not is_current(row) or row.checkpoint >= position:
            return row
        return replace(row, usage=checkpoint.usage, checkpoint=position)

    def is_stored() -> bool:
        row = reconciler.jobs.get(name)
        return row is not None and is_current(row) and row.checkpoint >= position

    def is_decided() -> bool:
        return attempt.state == "ended" or is_stored()

    reconciler.amend(name, attempt.id, update)
    member.wake()
    await member.wait_until(is_decided, timeout_s=TIMEOUT_S)
    if is_stored():
        with suppress(MaxwellError):  # the node is stopping
            await engine.request(
                messages.Replicated(checkpoint.pid, checkpoint.version), messages.Done
            )
