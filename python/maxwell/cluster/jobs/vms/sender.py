"""Suspends local VMs and sends their checkpoints to peers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from http import HTTPStatus
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.client.upload_selection import BLOCK_BYTES
from maxwell.cluster.jobs.file_transfer import read_blocks
from maxwell.cluster.jobs.peer_files import UNREACHABLE
from maxwell.cluster.jobs.vms.backends import backend_for
from maxwell.cluster.jobs.vms.checkpoint_store import list_files, new_id
from maxwell.cluster.jobs.vms.download import transfer_timeout_s
from maxwell.cluster.jobs.vms.images import local_image
from maxwell.cluster.jobs.vms.receiver import POLL_S, TRANSFERS_PATH, VmTransfer
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.runtimes.vm.disk.sparse import RECORD_BYTES, pack
from maxwell.runtimes.vm.images.usage import pin_image
from maxwell.runtimes.vm.spec import DRIVES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.vms.checkpoint_store import CheckpointStore
    from maxwell.node.http.engine_client import EngineClient

PREPARE_TIMEOUT_S: Final = 300.0
"""Time for the target to probe its monitor and fetch the job's files, excluding the image."""
RESPONSE_TIMEOUT_S: Final = POLL_S + 15.0
CONCURRENT_MAX: Final = 2
"""Transfers share one link, so further VMs keep running until it is their turn."""


class VmSender:
    """Copies VMs to peers, and serves their checkpoints while a peer downloads them."""

    def __init__(self, member: MemberContext, engine: EngineClient, store: CheckpointStore) -> None:
        self._member, self._engine, self._store = member, engine, store
        self._slots = asyncio.Semaphore(CONCURRENT_MAX)
        self._outgoing: dict[str, dict[str, Path]] = {}
        """The files of each checkpoint in transit, by checkpoint ID and file name."""

    def read(self, checkpoint_id: str, name: str) -> AsyncIterator[bytes]:
        """Streams a file of a checkpoint in transit, or raises MX2032."""
        path = self._outgoing.get(checkpoint_id, {}).get(name)
        if path is None:
            raise NodeError("checkpoint not found on this node", code="MX2032")
        return _read_packed(path) if name in DRIVES else read_blocks(path)

    async def send(self, row: JobRow, target: str) -> None:
        """Suspends a VM and stores its checkpoint on `target` and on this node.

        If this returns, the VM must never resume in place. If it raises, the VM has resumed.
        """
        assert row.vm is not None
        image = await local_image(row.vm.image)
        request = VmTransfer(
            name=row.name,
            job_id=row.id,
            source=self._member.name,
            checkpoint_id=new_id(row.id, row.fence),
            image=image.digest,
            backend=await backend_for(row),
        )
        await self._poll(target, request, PREPARE_TIMEOUT_S + transfer_timeout_s(image.whole_bytes))
        async with self._slots:
            try:
                await self._send_checkpoint(target, request)
            except Exception:
                with suppress(MaxwellError):  # The process or the engine has exited.
                    await self._engine.request(messages.ResumeVm(row.name), messages.Done)
                raise
            finally:
                self._outgoing.pop(request.checkpoint_id, None)
        pin_image(image.path, self._store.path(request.checkpoint_id))

    async def _send_checkpoint(self, target: str, request: VmTransfer) -> None:
        suspend = messages.SuspendVm(request.name)
        directory = Path((await self._engine.request(suspend, messages.VmSuspended)).directory)
        files = await asyncio.to_thread(list_files, directory)
        self._outgoing[request.checkpoint_id] = {file.name: directory / file.name for file in files}
        timeout_s = transfer_timeout_s(sum(file.size_bytes for file in files))
        await self._poll(target, replace(request, files=tuple(files)), timeout_s)
        await asyncio.to_thread(self._store.link, request.checkpoint_id, directory, files)

    async def _poll(self, target: str, request: VmTransfer, timeout_s: float) -> None:
        """Waits until the target has carried out a request."""
        body, status = msgspec.json.encode(request), HTTPStatus.ACCEPTED
        try:
            async with asyncio.timeout(timeout_s):
                while status == HTTPStatus.ACCEPTED:
                    response = await self._member.relay.request(
                        target, "POST", TRANSFERS_PATH, body, timeout_s=RESPONSE_TIMEOUT_S
                    )
                    status = response.status
        except TimeoutError as error:
            raise NodeError(
                f"the transfer timed out after {timeout_s:.0f} s", code=UNREACHABLE
            ) from error


async def _read_packed(path: Path) -> AsyncIterator[bytes]:
    records, count = pack(path), max(1, BLOCK_BYTES // RECORD_BYTES)
    while block := await asyncio.to_thread(b"".join, islice(records, count)):
        yield block
