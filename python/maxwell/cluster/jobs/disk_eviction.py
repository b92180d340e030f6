"""Chooses the jobs that must leave a node whose disk is full."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.cluster.jobs.workdir_transfer import directory_name
from maxwell.node.rpc import messages
from maxwell.node.storage.disk_reserve import reserve_bytes

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext

INTERVAL_S: Final = 5.0
"""Interval between checks, and the time that a job gets to notice a full disk by itself."""
UNMOVABLE_DIVISOR: Final = 10
"""A job that cannot restart is stopped only once it has written a tenth of the disk."""


async def evict_jobs(member: MemberContext, state: Path) -> None:
    """Stops carried commands while this node has a storage problem, until cancelled.

    If peers already count the node as down, they restart its movable jobs, so it stops all of
    those. Otherwise it stops the job that has written the most.
    """
    reconciler = member.reconciler
    while True:
        await asyncio.sleep(INTERVAL_S)
        if (trees := member.directories.trees).spares or trees.shared:
            await asyncio.to_thread(trees.trim, is_disk_full=reconciler.health.has_storage_problem)
        if not reconciler.health.has_storage_problem:
            continue
        rows = [
            row
            for name, attempt in reconciler.attempts.items()
            if attempt.state == "running" and (row := reconciler.jobs.get(name))
            if attempt.is_for(row) and row.folder and row.vm is None
        ]
        if reconciler.health.is_stuck(member.now_ms()) and not reconciler.membership.ring.is_up(
            member.name
        ):
            for row in (row for row in rows if row.is_movable):
                kill = messages.Kill(row.name, "its node could not write to its disk", "node_lost")
                await member.local_jobs.evict(row.fence, kill)
        elif reconciler.health.problem_ms(member.now_ms()) >= INTERVAL_S * 1_000 and (
            row := await asyncio.to_thread(_largest_writer, member, state, rows)
        ):
            kill = messages.Kill(row.name, "its directory filled the disk", "results_missing")
            await member.local_jobs.evict(row.fence, kill)


def _largest_writer(member: MemberContext, state: Path, rows: list[JobRow]) -> JobRow | None:
    """Returns the job that has written the most, if the node would recover without its files."""
    disk = shutil.disk_usage(state)
    found, most_bytes = None, 2 * reserve_bytes(disk.total)  # Smaller jobs are left alone.
    if disk.free >= most_bytes:
        return None  # The database is locked, or a job has just freed its space.
    for row in rows:
        with suppress(OSError):  # The job has just exited.
            name = directory_name(row.name, row.fence)
            written = member.directories.written_bytes(name, {row.folder, row.sent})
            if written > max(most_bytes, 0 if row.is_movable else disk.total // UNMOVABLE_DIVISOR):
                found, most_bytes = row, written
    return found
