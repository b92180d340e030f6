"""Receives VMs from peers.

The source polls one endpoint twice per move. The first request, sent while the VM still runs,
checks compatibility and fetches the image and the job's files. The second downloads the checkpoint.
Nothing is resumed until the source has offered the job to this node in the cluster store.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cluster.jobs.error_boundary import as_job_error
from maxwell.cluster.jobs.peer_files import digests_of
from maxwell.cluster.jobs.vms.backends import prepare_host, require_compatible
from maxwell.cluster.jobs.vms.checkpoint_store import PARTIAL_SUFFIX, CheckpointFile, check_listing
from maxwell.cluster.jobs.vms.download import download, require_space
from maxwell.errors import NodeError
from maxwell.node.storage.uploads import FILE_BYTES_MAX
from maxwell.runtimes.vm.images.usage import pin_image
from maxwell.runtimes.vm.spec import DRIVES, Backend

if TYPE_CHECKING:
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.vms.checkpoint_store import CheckpointStore
    from maxwell.cluster.jobs.vms.images import VmImages

TRANSFERS_PATH: Final = "/v1/cluster/vm-transfers"
CHECKPOINTS_PATH: Final = "/v1/cluster/checkpoints/"
POLL_S: Final = 2.0
"""How long a request waits for a transfer before it reports that the transfer is in progress."""
ABANDONED_S: Final = 30.0
"""A transfer is cancelled and its files are deleted this long after the source's last request."""
TRANSFERS_MAX: Final = 1_000
"""Equal to the number of jobs that a node can run."""
OVERHEAD_BYTES_MAX: Final = 4 * FILE_BYTES_MAX
"""Guest memory beyond `memory_max`: the kernel, and the files of a VM that has no disk."""


class VmTransfer(msgspec.Struct, frozen=True, kw_only=True):
    """A request to prepare for a VM, or to download its checkpoint if `files` is not empty."""

    name: str
    job_id: str
    source: str
    checkpoint_id: str
    image: str
    backend: Backend
    files: tuple[CheckpointFile, ...] = ()


class _Transfer:
    def __init__(self, request: VmTransfer, task: asyncio.Task[None]) -> None:
        self.request: Final = request
        self.task: Final = task
        self.polled_s = 0.0


class VmReceiver:
    """Runs incoming transfers in the background."""

    def __init__(self, member: MemberContext, store: CheckpointStore, images: VmImages) -> None:
        self._member, self._store, self._images = member, store, images
        self._transfers: dict[str, _Transfer] = {}
        """The latest transfer of each job, by job ID."""

    async def poll(self, request: VmTransfer) -> bool:
        """Starts a transfer unless it has started, and returns whether it is complete.

        Raises:
            MaxwellError: the transfer failed.
        """
        transfer = self._transfers.get(request.job_id)
        if transfer is None or transfer.request != request:
            self._cancel(request.job_id)
            if len(self._transfers) >= TRANSFERS_MAX:
                raise NodeError("too many VMs are being received", code="MX2007")
            transfer = _Transfer(request, asyncio.create_task(self._receive(request)))
            self._transfers[request.job_id] = transfer
        transfer.polled_s = self._member.clock.monotonic_s()
        await asyncio.wait([transfer.task], timeout=POLL_S)
        if not transfer.task.done() or transfer.task.cancelled():
            return False
        if isinstance(error := transfer.task.exception(), Exception):
            raise as_job_error(error)
        return True

    def expire(self) -> set[str]:
        """Cancels abandoned transfers, and returns the checkpoint IDs of the others."""
        jobs = self._member.jobs
        for job_id, transfer in list(self._transfers.items()):
            row = jobs.get(transfer.request.name)
            has_ended = row is not None and row.id == job_id and row.state == "ended"
            if has_ended or self._member.clock.monotonic_s() - transfer.polled_s > ABANDONED_S:
                self._cancel(job_id)
        return {transfer.request.checkpoint_id for transfer in self._transfers.values()}

    def _cancel(self, job_id: str) -> None:
        transfer = self._transfers.pop(job_id, None)
        if transfer is not None and not transfer.task.cancel() and not transfer.task.cancelled():
            transfer.task.exception()  # The source may not have collected it.

    async def _receive(self, request: VmTransfer) -> None:
        member = self._member
        row = await member.rows.load_job(request.name)
        if row is None or row.vm is None or row.id != request.job_id:
            raise NodeError(f"node {member.name} does not know job {request.name}", code="MX2002")
        await prepare_host(row)
        await require_compatible(row, request.backend)
        image = await self._images.fetch(request.image, [request.source])
        await member.files.fetch(digests_of(row), [request.source])
        if request.files:
            drive_bytes = sum(x.unpacked_bytes for x in request.files if x.name in DRIVES)
            bytes_max = row.vm.memory_max_bytes + drive_bytes + OVERHEAD_BYTES_MAX
            await self._download(request, bytes_max)
            pin_image(image.path, self._store.path(request.checkpoint_id))

    async def _download(self, request: VmTransfer, bytes_max: int) -> None:
        checkpoint_id, store = request.checkpoint_id, self._store
        check_listing(checkpoint_id, request.files, bytes_max)
        partial = store.begin(checkpoint_id)
        try:
            require_space(partial, sum(file.size_bytes for file in request.files))
            for file in request.files:
                await download(
                    self._member.relay,
                    request.source,
                    f"{CHECKPOINTS_PATH}{checkpoint_id}/{file.name}",
                    partial / file.name,
                    size_bytes=file.size_bytes,
                    digest=file.digest,
                    unpacked_bytes=file.unpacked_bytes,
                )
            await asyncio.to_thread(store.add, checkpoint_id, partial)
        except Exception:
            await asyncio.to_thread(store.remove, checkpoint_id + PARTIAL_SUFFIX)
            raise
