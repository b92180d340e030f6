"""Saves a task's work while its judge runs, so that the loss of this node costs only the judge."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api.abridged_text import BRIEF_BYTES_MAX
from maxwell.api.models import Submission
from maxwell.cluster.core.job_status import abridge_ending, encode_exit_record
from maxwell.cluster.core.state_schema import SavedWork
from maxwell.cluster.jobs.error_boundary import log_errors
from maxwell.cluster.jobs.workdir_transfer import directory_name
from maxwell.config.exclusions import requested_patterns

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.api.models import Process
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext

JUDGE_MS_MIN: Final = 2_000
"""A judge that ends sooner causes no second copy of its job's results."""


class EarlySaves:
    """Watches the judges on this node, by process ID."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._seen_ms: dict[int, int] = {}
        self._saves: dict[int, asyncio.Task[None] | None] = {}
        self._lock = asyncio.Lock()  # The saves of exited jobs need the other threads.

    def watch(self, pid: int) -> None:
        self._saves[pid] = None

    def on_sample(self, processes: Iterable[Process]) -> None:
        """Starts the saves that are due."""
        now_ms = self._member.now_ms()
        for process in processes:
            pid = process.pid
            if not process.judging or pid not in self._saves or self._saves[pid] is not None:
                continue
            if now_ms - self._seen_ms.setdefault(pid, now_ms) >= JUDGE_MS_MIN:
                self._saves[pid] = asyncio.create_task(self._save_in_turn(process))

    def forget(self, pid: int) -> None:
        """Drops the save of a process that has exited, unless it is complete."""
        self._seen_ms.pop(pid, None)
        if (save := self._saves.pop(pid, None)) is not None:
            save.cancel()

    async def _save_in_turn(self, process: Process) -> None:
        async with self._lock:
            row = self._member.jobs.get(process.name)
            if row is None or (row.node, row.pid) != (self._member.name, process.pid):
                return
            if row.has_follow_ups and row.judged is None:
                with log_errors(f"saving the work of job {row.name}"):
                    await self._save(row, process)

    async def _save(self, row: JobRow, process: Process) -> None:
        member, directories = self._member, self._member.directories
        name = directory_name(row.name, row.fence)
        if directories.may_be_damaged(name):
            return
        patterns = requested_patterns(msgspec.json.decode(row.work, type=Submission).process)
        packed = await asyncio.to_thread(directories.save, name, row.sent, patterns, is_in_use=True)
        if packed.error:
            return
        archive = "" if packed.digest == row.sent else packed.digest
        reason = f"node {member.name} failed while its judge ran"
        lost = replace(process, state="dead", outcome="lost", cause="node_lost", reason=reason)
        # With the job's own ID, its final result would replace this one even if it is incomplete.
        early = replace(row, id=f"{row.id}-early")
        result_id, nodes = await member.results.keep(early, lost, archive)
        if archive:
            await asyncio.to_thread(directories.delete_results, archive)
        if len(nodes) < 2:
            return
        lost = replace(lost, result_id=result_id, balance_credits=0, power_mw=0)
        ending = abridge_ending(encode_exit_record(lost), BRIEF_BYTES_MAX)
        saved = SavedWork(row.fence, ending, packed.digest, tuple(nodes))
        member.reconciler.amend(row.name, row.id, partial(_with_saved_work, saved))
        member.wake()


def _with_saved_work(saved: SavedWork, row: JobRow) -> JobRow:
    is_running = row.state == "running" and row.fence == saved.fence
    return replace(row, saved_work=saved) if is_running else row
