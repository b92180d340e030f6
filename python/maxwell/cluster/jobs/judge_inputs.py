"""Gives a job that runs only a judge the files and logs of its attempt.

Its directory starts as a copy of the submitted one, as of the latest `resume`, so that a repaired
judge is used. The task's other attempts may have written their results back to that directory.
Their changes are therefore undone, before those of the judged attempt are applied.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.attempts import WORK_GONE
from maxwell.cluster.core.job_status import encode_exit_record, exit_record_of, process_of
from maxwell.cluster.jobs.peer_files import MISSING, UNREACHABLE
from maxwell.cluster.jobs.result_search import ResultSearch, Wanted
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.storage.judge_input import OUTPUT_GONE
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.task_results import EMPTY_RESULT
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM
from maxwell.util.file_trees.write_back.baseline import is_bytecode_cache
from maxwell.util.file_trees.write_back.replay import changed_paths, replay

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.result_search import ResultCopy
    from maxwell.records.judging import KeptAttempt

_GONE: Final = "no node has its output and its files any more"
_REUSED: Final = "another attempt has written to its directory, whose earlier contents are gone"


class WorkGoneError(Exception):
    """No node will ever have all that a judge needs."""

    def exit_record(self, row: JobRow) -> str:
        """Returns the `JobRow.ending` of the job that was to run the judge."""
        status = process_of(replace(row, state="ended"), None)
        return encode_exit_record(replace(status, cause=WORK_GONE, reason=str(self)))


class JudgeInputs:
    """Fetches the work that a row names as `judged`.

    Its methods raise `WorkGoneError`, or else a `MaxwellError` if a later try may succeed.
    """

    def __init__(self, member: MemberContext, row: JobRow) -> None:
        assert row.judged is not None, "BUG: the job runs its command"
        self._member = member
        self._row = row
        self._judged = row.judged

    async def restore(self, directory: Path, workdir: str) -> KeptAttempt:
        """Changes a copy of the submitted directory, in whose `workdir` the judge will run."""
        own = await self._find(self._judged.result_id)  # The result of the attempt to judge.
        if own is None and self._judged.result_id != EMPTY_RESULT:
            raise WorkGoneError(_GONE)
        if own is not None and _has_lost_log(own):
            raise WorkGoneError(OUTPUT_GONE)
        changed = await self._changed_paths(own)
        if own is None or own.result.row.sent != self._row.sent:  # It may have changed since.
            await self._undo(await self._paths_of_others(workdir) - changed, own, directory)
        if own is None:
            return self._judged.attempt
        if changed:
            changes = await self._fetch(own, own.result.row.folder)
            await asyncio.to_thread(replay, changes, changed, directory)
        logs = self._member.directories.kept_logs(directory.name)
        return replace(
            self._judged.attempt,
            log=await self._write_log(own, "", logs / "output.log"),
            call_log=await self._write_log(own, CALLS_STREAM, logs / "calls.log"),
            transcript=await self._write_log(own, TRANSCRIPTS_STREAM, logs / "transcript.log"),
        )

    async def archive(self) -> str:
        """Returns the digest of the attempt's changes; empty if it has none, or they are gone."""
        own = await self._find(self._judged.result_id)
        return "" if own is None else own.result.row.folder

    async def _paths_of_others(self, workdir: str) -> set[str]:
        paths: set[str] = set()
        for result_id in self._judged.other_results:
            paths |= await self._changed_paths(await self._find(result_id))
        prefix = "" if workdir == "." else f"{workdir}/"
        return {path for path in paths if path.startswith(prefix) and not is_bytecode_cache(path)}

    async def _undo(self, paths: set[str], own: ResultCopy | None, directory: Path) -> None:
        """Gives some paths the contents with which the judged attempt began."""
        if not paths:
            return
        if own is None:
            raise WorkGoneError(_REUSED)
        received = await self._fetch(own, own.result.row.sent, loss=_REUSED)
        await asyncio.to_thread(replay, received, paths, directory)

    async def _changed_paths(self, copy: ResultCopy | None) -> set[str]:
        if copy is None or not copy.result.row.folder:
            return set()
        changes = await self._fetch(copy, copy.result.row.folder)
        return await asyncio.to_thread(changed_paths, changes)

    async def _write_log(self, own: ResultCopy, kind: str, target: Path) -> str:
        """Returns the path of a log's copy, or an empty string if nothing was logged."""
        with _required(_GONE):
            return await self._member.results.fetch_log(own, kind, target)

    async def _find(self, result_id: str) -> ResultCopy | None:
        """Returns None only if no member has a result."""
        if result_id in ("", EMPTY_RESULT):
            return None
        search = ResultSearch(self._member, Wanted.by_id(self._row.name, result_id))
        found = await search.find()
        if found is None and search.silent:
            nodes = " or ".join(sorted(search.silent))
            raise NodeError(
                f"the work to be judged may be on node {nodes}, which is unreachable",
                code=UNREACHABLE,
                hint="start that node, or remove it with `maxwell node rm`",
            )
        return found

    async def _fetch(self, copy: ResultCopy, digest: str, *, loss: str = _GONE) -> Path:
        with _required(loss):
            return await self._member.results.fetch_file(copy, digest)


@contextmanager
def _required(loss: str) -> Generator[None]:
    """Raises `WorkGoneError` for a file that no node has."""
    try:
        yield
    except MaxwellError as error:
        if error.code == MISSING:
            raise WorkGoneError(loss) from error
        raise


def _has_lost_log(copy: ResultCopy) -> bool:
    """Returns whether a result has no log, although its first judge read some output."""
    ended = exit_record_of(copy.result.row.ending)
    if "" in copy.result.logs or ended is None or not ended.judging:
        return False
    return not hashlib.sha256().hexdigest().startswith(ended.judging.answer_digest)
