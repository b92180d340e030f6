"""Saves what a running attempt has paid for, so that the loss of this node costs little.

Its transcript is copied as it grows, and a task's work is saved while its judge runs.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.job_status import abridge_ending, encode_exit_record
from maxwell.cluster.core.state_schema import SavedWork
from maxwell.cluster.jobs.error_boundary import log_errors
from maxwell.cluster.jobs.kept_results import PARTIAL_INTERVAL_MS
from maxwell.cluster.jobs.workdir_transfer import directory_name
from maxwell.config.exclusions import requested_patterns
from maxwell.errors import MaxwellError
from maxwell.records.api.abridged_text import BRIEF_BYTES_MAX
from maxwell.records.api.models import Submission

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.records.api.models import Process

JUDGE_MS_MIN: Final = 2_000
"""A judge that ends sooner causes no second copy of its job's results."""
EARLY_SUFFIX: Final = "-early"
"""Follows the job's ID in the result of such a save."""


class EarlySaves:
    """Watches the attempts on this node, by process ID."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._seen_ms: dict[int, int] = {}  # When each judge was first seen running.
        self._saves: dict[int, asyncio.Task[None] | None] = {}  # None until the save starts.
        self._copies: dict[int, asyncio.Task[None]] = {}  # They copy the transcripts.
        self._lock = asyncio.Lock()  # One save at a time leaves threads for exited jobs.

    def watch(self, process: Process, fence: int) -> None:
        self._saves[process.pid] = None
        if process.has_transcripts:
            self._copies[process.pid] = asyncio.create_task(self._copy_transcript(process, fence))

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
        """Drops the saves of a process that has exited, unless they are complete."""
        self._seen_ms.pop(pid, None)
        for save in filter(None, (self._saves.pop(pid, None), self._copies.pop(pid, None))):
            save.cancel()

    async def _copy_transcript(self, process: Process, fence: int) -> None:
        """Keeps a second copy of a transcript while its attempt is the job's current one."""
        member, copied_bytes = self._member, 0
        while True:
            await asyncio.sleep(PARTIAL_INTERVAL_MS / 1_000)
            row = member.jobs.get(process.name)
            if row is None or (row.node, row.fence, row.pid) != (member.name, fence, process.pid):
                continue
            if row.restart == "always":
                return
            with suppress(MaxwellError, OSError):  # The next round tries again.
                copied_bytes = await member.results.keep_transcript(row, copied_bytes)

    async def _save_in_turn(self, process: Process) -> None:
        async with self._lock:
            row = self._member.jobs.get(process.name)
            if row is None or (row.node, row.pid) != (self._member.name, process.pid):
                return
            if row.has_follow_ups and row.judged is None:  # Its batch can repeat the judge alone.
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
        early = replace(row, id=row.id + EARLY_SUFFIX)
        result_id, nodes = await member.results.keep(early, lost, archive)
        if archive:
            await asyncio.to_thread(directories.delete_results, archive)
        if len(nodes) < 2:  # A single copy would be lost with this node.
            return
        lost = replace(lost, result_id=result_id, balance_credits=0, power_mw=0)
        ending = abridge_ending(encode_exit_record(lost), BRIEF_BYTES_MAX)
        saved = SavedWork(row.fence, ending, packed.digest, tuple(nodes))
        member.rows.amend(row, partial(_with_saved_work, saved))


def _with_saved_work(saved: SavedWork, row: JobRow) -> JobRow:
    is_running = row.state == "running" and row.fence == saved.fence
    return replace(row, saved_work=saved) if is_running else row
