"""Finds a stored result on any node, and streams its files and logs from there."""

from __future__ import annotations

import asyncio
import tarfile
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec
from starlette.routing import Route

from maxwell.api.call_log import CALLS_STREAM
from maxwell.api.log_files import NOTE, STDERR, STDOUT, FrameDecoder
from maxwell.api.log_reader import LogFormat
from maxwell.api.models import TAR_TYPE
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.cluster.jobs.file_transfer import read_blocks
from maxwell.cluster.jobs.peer_files import Result
from maxwell.daemon.http.job_logs import LogQuery
from maxwell.daemon.http.responses import ClosingStreamingResponse, json_response
from maxwell.errors import MaxwellError, NodeError
from maxwell.file_trees.archive.directory_tarball import END_MARKER
from maxwell.records.run_directory import file_name
from maxwell.records.task_results import EMPTY_RESULT, RESULT_DAYS

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member

_PATH: Final = "/v1/cluster/results"
_LOG_FILES: Final = {"stdout": STDOUT, "stderr": STDERR, "notes": NOTE}


class Wanted(msgspec.Struct, frozen=True, omit_defaults=True):
    """Selects the newest result of a name that matches the fields that are set."""

    name: str
    """Empty for `EMPTY_RESULT`."""
    job: str = ""
    fence: int = 0
    pid: int = 0
    node: str = ""

    @classmethod
    def by_id(cls, name: str, result_id: str) -> Wanted:
        if result_id == EMPTY_RESULT:
            return cls("")
        job, _, fence = result_id.rpartition(".")
        return cls(name, job, int(fence) if job and fence.isdecimal() and len(fence) < 10 else -1)


class ResultReader:
    """Reads results for the operator. The jobs of a grant are pinned, and have none."""

    def __init__(self, member: Member, locator: JobLocator) -> None:
        self._member, self._locator, self._store = member, locator, member.results.store
        self.peer_route: Final = Route(_PATH, self._serve)

    async def find(self, wanted: Wanted) -> tuple[str, Result] | None:
        """Returns a result and a node that has it. Only one without `job` needs every answer."""
        found = await self._ask(self._member.name, wanted)
        peers = [] if found and wanted.job else self._member.results.peers()
        tasks = [asyncio.create_task(self._ask(node.name, wanted)) for node in peers]
        try:
            while not (found and wanted.job) and (pending := [t for t in tasks if not t.done()]):
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                found += [copy for task in pending if task.done() for copy in task.result()]
        finally:
            for task in tasks:
                task.cancel()
        return max(found, key=lambda copy: (copy[1].row.made_at, copy[1].row.fence), default=None)

    async def _ask(self, node: str, wanted: Wanted) -> list[tuple[str, Result]]:
        result, relay = None, self._member.relay
        with suppress(MaxwellError):
            if node == self._member.name:
                result = await self._local(wanted)
            elif relay.is_connected:
                reply = await relay.request(node, "GET", _url(wanted), timeout_s=PEER_TIMEOUT_S)
                result = msgspec.json.decode(reply.body, type=Result)
        return [] if result is None else [(node, result)]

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
        url = _url(wanted, read="1", **query)
        _, chunks = await self._member.relay.stream(node, url)
        return self._locator.stream_while_up(node, chunks)

    async def _local(self, wanted: Wanted) -> Result:
        result = await asyncio.to_thread(self._store.latest, *msgspec.structs.astuple(wanted))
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
        return self._log(result, log.format, CALLS_STREAM if log.is_calls else "", log.start)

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


def _url(wanted: Wanted, **query: str) -> str:
    return f"{_PATH}?{urlencode({'wanted': msgspec.json.encode(wanted), **query})}"


def _missing(wanted: Wanted) -> NodeError:
    return NodeError(
        f"the result of {wanted.name!r} has expired, or is on no node that is up",
        code="MX2032",
        hint=f"results are kept for {RESULT_DAYS} days; check `maxwell node ls`",
    )
