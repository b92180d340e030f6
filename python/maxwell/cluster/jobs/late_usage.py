"""Corrects a job's row when its node learns what the calls of a lost attempt have cost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.cluster.core.lost_bills import with_late_usage
from maxwell.errors import MaxwellError
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.models import Process

POLL_INTERVAL_S: Final = 1.0


async def follow_late_usage(
    member: MemberContext, engine: EngineClient, row: JobRow, reported: Process
) -> None:
    """Waits until the bill of an exit that the row has received is final, and stores any change."""
    request = messages.GetUsage(reported.pid, row.name)
    with suppress(MaxwellError):  # The node is stopping, and the row keeps the reservations.
        while not (usage := await engine.request(request, messages.UsageResult)).is_final:  # noqa: ASYNC110 - the engine sends no event
            await asyncio.sleep(POLL_INTERVAL_S)
        if usage.job_models and usage.job_models != reported.models:
            now = member.jobs.get(row.name, row)
            change = with_late_usage(now, reported.models, usage.job_models)
            member.reconciler.amend(row.name, row.id, change)
            member.wake()
