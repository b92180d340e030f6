"""Finds a stored result on any node, and streams its files and logs from there."""

from __future__ import annotations

import asyncio
import tarfile
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.routing import Route

from maxwell.cluster.jobs.file_transfer import read_blocks
from maxwell.cluster.jobs.peer_files import MISSING, Result
from maxwell.cluster.jobs.result_search import RESULTS_PATH, ResultSearch, Wanted, find_locally
from maxwell.errors import NodeError
from maxwell.node.http.job_logs import LogQuery
from maxwell.node.http.responses import ClosingStreamingResponse, json_response
from maxwell.records.api.log_reader import LogFormat
from maxwell.records.api.models import TAR_TYPE
from maxwell.records.log_files import NOTE, STDERR, STDOUT, FrameDecoder
from maxwell.records.run_directory import file_name
from maxwell.records.task_results import RESULT_DAYS
from maxwell.util.file_trees.archive.directory_tarball import END_MARKER

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member

_LOG_FILES: Final = {"stdout": STDOUT, "stderr": STDERR, "notes": NOTE}


class ResultReader:
    """Reads results for the operator. The jobs of a grant are pinned, and have none."""

    def __init__(self, member: Member, locator: JobLocator) -> None:
        self._member, self._locator, self._store = member, locator, member.results.store
        self.peer_route: Final = Route(RESULTS_PATH, self._serve)

    async def find(self, wanted: Wanted) -> tuple[str, Result] | None:
        """Returns a node that has a result, and the result."""
        return await ResultSearch(self._member, wanted).find()

    async def open(self, wanted: Wanted, query: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Returns a result's log, or its archive if `query` has `archive`, the attempt's number.

        Raises:
            NodeError: MX2032 if no reachable node has the result.
        """
        if not wanted.name:
            return _constant(END_MARKER if "archive" in query else b"")
        if (found := await self.find(wanted)) is None:
            raise _missing(wanted)
        node, result = found
        query = {k: v for k, v in query.items() if k in ("archive", "from", "text", "stream")}
        if node == self._member.name:
            return await self._read(result, query)
        url = wanted.url(read="1", **query)
        _, chunks = await self._member.relay.stream(node, url)
        return self._locator.stream_while_up(node, chunks)

    async def _local(self, wanted: Wanted) -> Result:
        result = await find_locally(self._member, wanted)
        if result is None:
            raise _missing(wanted)
        return result

    async def _serve(self, request: Request) -> Response:
        query = dict(request.query_params)
        result = await self._local(msgspec.json.decode(query.pop("wanted"), type=Wanted))
        if not query.pop("read", ""):
            return json_response(result)
        return ClosingStreamingResponse(await self._read(result, query), TAR_TYPE, lambda: None)

    async def _read(self, result: Result, query: Mapping[str, str]) -> AsyncIterator[bytes]:
        needed = (d for d in result.digests if "archive" in query or d != result.row.folder)
        await self._member.results.files.fetch(needed, verify=True)
        if "archive" in query:
            return self._archive(result, query["archive"])
        log = LogQuery(query)
        return self._log(result, log.format, log.kind, log.start)

    async def _log(
        self, result: Result, form: LogFormat, kind: str = "", start: int = 0
    ) -> AsyncGenerator[bytes]:
        for chunk in self._store.read_log(result, kind, form, start):
            if chunk:
                yield chunk
            await asyncio.sleep(0)

    async def _stream(self, result: Result, stream: int) -> AsyncGenerator[bytes]:
        """Yields one stream. Only the unfiltered log has the note about a rotation."""
        frames = FrameDecoder()
        async for chunk in self._log(result, LogFormat()):
            if data := b"".join(part for source, part in frames.feed(chunk) if source == stream):
                yield data

    async def _archive(self, result: Result, attempt: str) -> AsyncGenerator[bytes]:
        """Yields the archive of changed files, with a member for each stream in front."""
        for suffix, stream in _LOG_FILES.items():
            entry = tarfile.TarInfo(f"maxwell-logs/{file_name(result.row.name)}.{attempt}.{suffix}")
            entry.size = sum([len(chunk) async for chunk in self._stream(result, stream)])
            entry.mtime = int(result.stored_s)
            if entry.size:
                yield entry.tobuf()
                async for chunk in self._stream(result, stream):
                    yield chunk
                if padding := -entry.size % tarfile.BLOCKSIZE:
                    yield bytes(padding)
        if not result.row.folder:
            yield END_MARKER
            return
        async for chunk in read_blocks(self._store.link_as(result.row.folder, "")):
            yield chunk


async def _constant(data: bytes) -> AsyncGenerator[bytes]:
    yield data


def _missing(wanted: Wanted) -> NodeError:
    return NodeError(
        f"the result of {wanted.name!r} has expired, or is on no node that is up",
        code=MISSING,
        hint=f"results are kept for {RESULT_DAYS} days; check `maxwell node ls`",
    )
