"""Fetches the transcripts whose replies an attempt reuses, from whichever nodes keep them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.jobs.early_saves import EARLY_SUFFIX
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.cluster.jobs.peer_files import PARTIAL_SUFFIX
from maxwell.cluster.jobs.result_search import ResultSearch, Wanted
from maxwell.cluster.jobs.workdir_transfer import directory_name
from maxwell.errors import MaxwellError
from maxwell.records.recordings import Recording
from maxwell.records.task_results import EMPTY_RESULT
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.result_search import ResultCopy
    from maxwell.records.recordings import RecordingSource

TIMEOUT_S: Final = 30.0
"""An attempt then starts with the transcripts that have arrived."""


async def fetch_recordings(member: MemberContext, row: JobRow) -> tuple[Recording, ...]:
    """Returns those of a row's `recordings` that can be had. They go with its directory."""
    directory = member.directories.kept_logs(directory_name(row.name, row.fence))
    found = await asyncio.gather(
        *(
            _fetch(member, row.name, source, directory / f"recording-{number}")
            for number, source in enumerate(row.recordings)
        )
    )
    return tuple(recording for recordings in found for recording in recordings)


async def _fetch(
    member: MemberContext, name: str, source: RecordingSource, stem: Path
) -> list[Recording]:
    recordings: list[Recording] = []
    try:
        async with asyncio.timeout(TIMEOUT_S):
            async for copy in _copies(member, name, source):
                target = stem.with_suffix(f".{len(recordings)}")
                if path := await member.results.fetch_log(copy, TRANSCRIPTS_STREAM, target):
                    recordings.append(Recording(path, source.is_borrowed))
    except (MaxwellError, OSError) as error:
        why = "it took too long" if isinstance(error, TimeoutError) else as_job_error(error).message
        log(f"job {name} may pay again for replies: failed to fetch a transcript: {why}")
    return recordings


async def _copies(
    member: MemberContext, name: str, source: RecordingSource
) -> AsyncIterator[ResultCopy]:
    """Yields a process's result, and its partial transcript unless that result is final."""
    if source.result_id == EMPTY_RESULT:
        return
    wanted = Wanted(name, pid=source.pid, node=source.node)
    if source.result_id:
        wanted = Wanted.by_id(name, source.result_id)
    if (kept := await ResultSearch(member, wanted).find()) is not None:
        yield kept
        if not kept.result.row.id.endswith(EARLY_SUFFIX):
            return
    wanted = replace(wanted, name=name + PARTIAL_SUFFIX, job=wanted.job.removesuffix(EARLY_SUFFIX))
    if (partial := await ResultSearch(member, wanted).find()) is not None:
        yield partial
