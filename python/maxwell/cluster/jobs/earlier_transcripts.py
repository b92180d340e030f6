"""Fetches the transcripts whose replies an attempt reuses, from whichever nodes keep them.

Reusing a reply saves paying for it again. A process leaves its transcript in its stored result or,
if its node was lost, in a *partial* copy or an *early* save (`early_saves`). A source `is_borrowed`
if another job paid for its calls.
"""

from __future__ import annotations

import asyncio
from itertools import chain
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.jobs.early_saves import EARLY_SUFFIX
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.cluster.jobs.peer_files import PARTIAL_SUFFIX
from maxwell.cluster.jobs.result_search import ResultSearch, Wanted
from maxwell.cluster.jobs.workdir_transfer import directory_name
from maxwell.errors import MaxwellError
from maxwell.records.attempts import ATTEMPTS_MAX
from maxwell.records.recordings import Recording
from maxwell.records.task_results import EMPTY_RESULT
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.result_search import ResultCopy
    from maxwell.records.recordings import RecordingSource

TIMEOUT_S: Final = 30.0
"""An attempt then starts with the transcripts that have arrived."""


async def fetch_recordings(member: MemberContext, row: JobRow) -> tuple[Recording, ...]:
    """Fetches the available `row.recordings`, to files that are deleted with its directory."""
    directory = member.directories.kept_logs(directory_name(row.name, row.fence))
    found = await asyncio.gather(*(_with_earlier(member, row.name, one) for one in row.recordings))
    copies = [
        (copy, source.is_borrowed)
        for source, own in zip(row.recordings, found, strict=True)
        for copy in own
    ]

    async def fetch(number: int, copy: ResultCopy, is_borrowed: bool) -> Recording | None:
        target = directory / f"recording-{number}"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                path = await member.results.fetch_log(copy, TRANSCRIPTS_STREAM, target)
        except (MaxwellError, OSError) as error:
            is_late = isinstance(error, TimeoutError)
            why = "it took too long" if is_late else as_job_error(error).message
            log(f"job {row.name} may pay again for replies: failed to fetch a transcript: {why}")
            return None
        return Recording(path, is_borrowed) if path else None

    latest = enumerate(copies[-ATTEMPTS_MAX:])
    return tuple(filter(None, await asyncio.gather(*(fetch(n, *one) for n, one in latest))))


async def _with_earlier(
    member: MemberContext, name: str, source: RecordingSource
) -> list[ResultCopy]:
    """Returns a process's copies, after those of the processes that it continued in another job.

    A task's history names only a job's last process, which may not have repeated all their calls.
    Its result names all of that job's processes that it continued, so one level is enough. A source
    that is not borrowed is this job's own, and the row already lists its predecessors.
    """
    copies = await _copies(member, name, source)
    earlier = copies[0].result.row.recordings if copies and source.is_borrowed else ()
    found = await asyncio.gather(*(_copies(member, name, one) for one in earlier))
    return [*chain(*found), *copies]


async def _copies(member: MemberContext, name: str, source: RecordingSource) -> list[ResultCopy]:
    """Returns a process's result, and its partial transcript unless that is known to be older."""
    if source.result_id == EMPTY_RESULT:
        return []
    wanted = Wanted(name, pid=source.pid, node=source.node)
    if source.result_id:
        wanted = Wanted.by_id(name, source.result_id)
    kept = await ResultSearch(member, wanted).find()
    # `wanted.job` is the job's ID, if known. It ends in `EARLY_SUFFIX` for an early save, and else
    # selects a final result. A partial copy has the plain ID, and `PARTIAL_SUFFIX` after its name.
    if kept is not None and wanted.job and not wanted.job.endswith(EARLY_SUFFIX):
        return [kept]
    wanted = replace(wanted, name=name + PARTIAL_SUFFIX, job=wanted.job.removesuffix(EARLY_SUFFIX))
    copies = [*filter(None, (kept, await ResultSearch(member, wanted).find()))]
    # A node that is set up again under its old name repeats the process IDs of older jobs.
    newest = max((copy.result.row.made_at for copy in copies), default="")
    return [copy for copy in copies if copy.result.row.made_at == newest]
