"""Handles submissions of cluster jobs and of processes pinned to this node."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.job_status import decode_error, name_taken_error
from maxwell.cluster.core.rows import JobRow
from maxwell.cluster.http.register import JobRegistration, candidate_names
from maxwell.cluster.jobs.spec import files_of, folder_of, is_portable, read_work, upload_files
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.api import models as api
    from maxwell.cluster.http.pinned import PeerProcesses
    from maxwell.cluster.member import Member
    from maxwell.daemon.storage.uploads import UploadStore

PLACED_S: Final = 10.0
"""Maximum time that a submission waits for its job to start before returning."""
WORK_BYTES_MAX: Final = 256 << 10
"""Maximum job spec size. Every node caches the spec, and its row must also fit the result."""


class SubmissionRouter:
    """Routes submissions to the cluster or the local engine.

    Args:
        member: the local cluster member.
        uploads: the upload store.
        elsewhere: looks up pinned processes on peers.
        take: submits to the local engine and returns the process names.
    """

    def __init__(
        self,
        member: Member,
        uploads: UploadStore,
        elsewhere: PeerProcesses,
        take: Callable[[api.Submission], Awaitable[list[str]]],
    ) -> None:
        self._member = member
        self._uploads = uploads
        self._elsewhere = elsewhere
        self._take = take
        self._entering = JobRegistration(member, self._is_living)

    async def submit(self, submission: api.Submission) -> list[str]:
        """Schedules a job on any node, or runs a pinned submission locally."""
        if not is_portable(submission):
            return await self._submit_pinned(submission)
        if files_of(submission):
            work = await asyncio.to_thread(upload_files, submission, self._uploads)
        else:
            work = replace(submission, folder="/")
        assert work.process is not None
        read = await read_work(work, self._uploads)
        config = read.processes[0]
        await self._member.money.check(config.account)
        folder = folder_of(submission)
        pack, warnings = "", list[str]()
        if folder is not None:
            pack, warnings = await asyncio.to_thread(self._member.folders.pack, folder)
        id_ = work.id or secrets.token_hex(16)
        row = JobRow(
            name=config.name,
            id=id_,
            home=self._member.name,
            work=msgspec.json.encode(replace(work, id="")).decode(),
            account=config.account,
            funds=config.funds_uj,
            restart=config.restart,
            folder=pack,
            sent=pack,
            warnings=tuple(warnings),
            folder_at="" if folder is None else str(folder),
            made_at=datetime.now(UTC).isoformat(timespec="seconds"),
        )
        if len(row.work) > WORK_BYTES_MAX:
            raise ConfigError(
                f"{row.name}: its words and variables are longer than {WORK_BYTES_MAX >> 10} KiB",
                code="MX1006",
                hint="hand long input in with --input FILE",
            )
        self._member.guests.parsed[id_] = read
        try:
            row = await self._entering.register(row, is_named="name" in work.process)
            await self._member.until(lambda: self._is_placed(row), within_s=PLACED_S)
        finally:
            self._member.guests.parsed.pop(id_, None)
        if row.restart != "never":
            await self._member.files.replicate(row)
        found = self._member.jobs.get(row.name)
        if found is not None and found.id == id_ and found.state == "ended" and not found.pid:
            error = decode_error(found.ending)
            if error.code == "MX2005" and "name" not in work.process:
                return await self.submit(
                    replace(submission, id=hashlib.sha256(id_.encode()).hexdigest())
                )
            raise error
        return [row.name]

    async def _submit_pinned(self, submission: api.Submission) -> list[str]:
        """Runs a pinned submission locally under a name that is unique in the cluster."""
        process, bound = submission.process, self._member.bound
        if process is None:
            return await self._take(submission)
        stem = (await read_work(submission, self._uploads)).processes[0].name
        for name in (stem,) if "name" in process else candidate_names(stem):
            is_again = "name" in process and bound.is_living(name)
            if not is_again and (await self._is_taken(name) or bound.is_living(name)):
                continue
            try:
                if await bound.claim(name):
                    if name != stem:
                        submission = replace(submission, process=process | {"name": name})
                    return await self._take(submission)
            finally:
                bound.release(name)
        raise name_taken_error(stem)

    async def _is_taken(self, name: str) -> bool:
        """Returns whether an unfinished job or a process on a peer has this name."""
        row = self._member.jobs.get(name)
        is_job = row is not None and row.state != "ended"
        return is_job or await self._elsewhere.has_living(name)

    async def _is_living(self, name: str) -> bool:
        """Returns whether a live process on any node has this name."""
        return self._member.bound.is_living(name) or await self._elsewhere.has_living(name)

    def _is_placed(self, row: JobRow) -> bool:
        core, found = self._member.core, self._member.jobs.get(row.name)
        is_other = found is not None and found.id != row.id
        return is_other or (
            found is not None and core.with_local_state(found).state in ("running", "ended")
        )
