"""Attaches an uploaded working directory to a submission, and serves the job's results."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.responses import Response

from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.http.grant_auth import request_grant_id
from maxwell.node.http.responses import JSON_TYPE, ClosingStreamingResponse
from maxwell.node.rpc import messages
from maxwell.node.storage.work_directories import OPERATOR, WorkDirectories
from maxwell.records.api.models import TAR_TYPE
from maxwell.runtimes.vm.kept_disks import kept_disks
from maxwell.util.file_trees.directory_quota import WORK_DIRECTORIES_DIR

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api.models import Submission

_BLOCK_BYTES: Final = 256 << 10
_ENGINE_STOPPED: Final = "MX2000"


class WorkDirectoryService:
    """Creates, serves and deletes the working directories of remote clients' VMs."""

    def __init__(self, engine: EngineClient, uploads: UploadStore) -> None:
        self._engine = engine
        self._uploads = uploads
        self._directories = WorkDirectories(
            uploads.directory.with_name(WORK_DIRECTORIES_DIR), uploads.clock
        )
        self._extracting = asyncio.Lock()
        self._downloading: set[str] = set()

    async def submit(self, body: Submission, operation: messages.Submit) -> list[str]:
        """Sends a submission to the engine, first creating its directory if it needs one."""
        if not (body.directory or operation.processes[0].is_tenant):
            return (await self._engine.request(operation, messages.SubmitResult)).names
        if grant_id := request_grant_id():
            await self._engine.request(messages.ListGrants(), messages.GrantList)  # Not revoked.
        exclude = operation.processes[0].exclude
        async with self._extracting:
            directory_id = await asyncio.to_thread(self._create, grant_id, body.directory, exclude)
        path = self._directories.path(directory_id)
        processes = (
            replace(p, folder=path, directory_id=directory_id) for p in operation.processes
        )
        try:
            operation = replace(operation, processes=tuple(processes))
            names = (await self._engine.request(operation, messages.SubmitResult)).names
        except MaxwellError as error:
            if error.code != _ENGINE_STOPPED:  # Otherwise the job may have been committed.
                await asyncio.to_thread(self._directories.remove, directory_id)
            raise
        with suppress(MaxwellError):  # The directory expires later.
            # A retried submission returns the first job, which has its own directory.
            if not names or (body.id and await self._directory_of(names[0]) != directory_id):
                await asyncio.to_thread(self._directories.remove, directory_id)
        return names

    def _create(self, grant_id: str, digest: str, exclude: tuple[str, ...]) -> str:
        archive = None
        if digest:
            archive = self._uploads.of_grant(grant_id).link_as(digest, "directory.tar")
        return self._directories.create(grant_id or OPERATOR, archive, exclude)

    async def download(self, name: str, *, manifest: bool) -> Response:
        """Responds with the changes to a job's directory, or with the manifest of its upload."""
        directory_id = await self._directory_of(name)
        if manifest:
            data = await asyncio.to_thread(self._directories.manifest, directory_id)
            return Response(data, media_type=JSON_TYPE)
        if directory_id in self._downloading:  # Each download needs a temporary file.
            raise NodeError(
                f"the results of {name!r} are already being downloaded",
                code="MX2005",
                hint="try again when that download has finished",
            )
        self._downloading.add(directory_id)
        try:
            file = await asyncio.to_thread(self._directories.archive_changes, directory_id)
        except BaseException:
            self._downloading.discard(directory_id)
            raise

        def release() -> None:
            file.close()
            self._downloading.discard(directory_id)

        return ClosingStreamingResponse(_blocks(file), TAR_TYPE, release)

    async def delete(self, name: str) -> None:
        """Deletes a job's directory unless the job, or another job of its batch, is active."""
        directory_id = await self._directory_of(name)
        active = await self._engine.request(messages.ListProcesses(), messages.ProcessList)
        if any(process.directory_id == directory_id for process in active.processes):
            raise NodeError(
                f"the directory of {name!r} is still in use",
                code="MX2005",
                hint="wait for the job or its batch to exit",
            )
        if any(disk.owner.upload == directory_id for disk in await asyncio.to_thread(kept_disks)):
            raise NodeError(
                f"the directory of {name!r} is needed to recover its missing results",
                code="MX2005",
                hint="ask the node's operator to run `maxwell recover`",
            )
        await asyncio.to_thread(self._directories.remove, directory_id)

    async def _directory_of(self, name: str) -> str:
        """Returns the ID of a job's directory. The engine checks that the client owns the job."""
        found = await self._engine.request(messages.GetProcess(name), messages.ProcessList)
        if not found.processes[0].directory_id:
            raise ConfigError(
                f"{name!r} has no uploaded directory",
                code="MX1009",
                hint="only a VM that was submitted to a remote node has results to download",
            )
        return found.processes[0].directory_id


async def _blocks(file: IO[bytes]) -> AsyncIterator[bytes]:
    while block := await asyncio.to_thread(file.read, _BLOCK_BYTES):
        yield block
