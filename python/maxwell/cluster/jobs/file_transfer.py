"""Transfers job files between nodes by SHA-256, and retains them while jobs need them."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from nats.errors import Error as NatsError

from maxwell.api.models import Submission
from maxwell.client.upload_selection import BLOCK_BYTES
from maxwell.cluster.jobs.error_boundary import as_job_error, encodable, log, log_errors
from maxwell.daemon.storage.uploads import InsufficientStorage
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.daemon.storage.uploads import UploadStore

POLL_INTERVAL_S: Final = 0.5
BATCH_POLL_INTERVAL_S: Final = 0.05
"""Used while a batch runs, because each job holds its slot until its results are delivered."""
CLEANUP_S: Final = 60.0
"""Interval between cleanups of unused job files. Losing the cluster lease resets the timer."""
STALL_TIMEOUT_S: Final = 60.0
WARNINGS_MAX: Final = 20
"""Maximum number of warnings stored per job; the oldest are dropped."""
UNREACHABLE: Final = "MX2031"
FILES_PATH: Final = "/v1/cluster/files/"
IMAGES_PATH: Final = "/v1/cluster/images/"


class ReplicationRequest(msgspec.Struct, frozen=True):
    """A request for a peer to replicate files."""

    digests: list[str]


def digests_of(row: JobRow) -> list[str]:
    """Returns the digests of the files that a job needs."""
    submission = msgspec.json.decode(row.work, type=Submission)
    return [*submission.files.values(), *({row.folder, row.sent} - {""})]


class JobFiles:
    """Downloads, replicates and retains job files."""

    def __init__(self, member: MemberContext, uploads: UploadStore) -> None:
        self._member = member
        self._uploads = uploads
        self._download_locks: dict[str, asyncio.Lock] = {}
        self._pinned: set[tuple[str, str]] = set()
        """The ID and current archive digest of each job whose files are protected from expiry."""
        self.batch_templates: list[JobRow] = []
        """The templates of this node's batches, whose files queued jobs still need."""
        self._written_back: set[str] = set()
        """IDs of jobs whose results are written back, until the cluster store records that."""

    async def fetch(self, digests: Iterable[str], *, verify: bool = False) -> None:
        """Downloads the files that this node lacks, and protects all of them from expiry.

        Args:
            digests: the files.
            verify: whether to check local copies and replace corrupt ones.

        Raises:
            MaxwellError: MX2032 if no node has a file, MX2031 if an unreachable node may have it,
                MX2022 if this node cannot store it.
        """
        for digest in sorted(set(digests)):
            lock = self._download_locks.setdefault(digest, asyncio.Lock())
            try:
                async with lock:
                    if verify:
                        await asyncio.to_thread(self._uploads.discard_if_corrupt, digest)
                    if await asyncio.to_thread(self._uploads.find, digest) is None:
                        await self._fetch_from_peers(digest)
                    await asyncio.to_thread(self._uploads.pin, [digest])
            finally:
                if not lock.locked():
                    self._download_locks.pop(digest, None)

    async def replicate_to(self, node: str, digests: list[str]) -> None:
        """Asks a peer to replicate files."""
        if node != self._member.name and digests:
            body = msgspec.json.encode(ReplicationRequest(digests))
            await self._member.relay.request(node, "POST", FILES_PATH.rstrip("/"), body)

    async def replicate(self, row: JobRow) -> None:
        """Copies a job's files to a peer, so that the job can restart if this node fails."""
        is_local = self._member.reconciler.jobs.get(row.name, row).node == self._member.name
        peers = [
            node.name
            for node in self._member.reconciler.nodes.values()
            if node.name != self._member.name and node.state == "up"
            if row.vm is None or node.runs_vms
        ]
        if is_local and peers:
            with suppress(MaxwellError):
                await self.replicate_to(peers[0], digests_of(row))
                if row.vm is not None and row.vm.image:
                    await self._member.relay.request(peers[0], "POST", IMAGES_PATH + row.vm.image)

    def warn(self, row: JobRow, warnings: list[str]) -> None:
        """Reports problems with a job's files to the operator and the submitter."""
        for warning in warnings:
            log(f"job {row.name}: {warning}")
        new = [encodable(f"node {self._member.name}: {warning}") for warning in warnings]

        def append(row: JobRow) -> JobRow:
            older = [warning for warning in row.warnings if warning not in new]
            return replace(row, warnings=(*older, *new)[-WARNINGS_MAX:])

        if new:
            self._member.reconciler.amend(row.name, row.id, append)

    async def retain(self) -> None:
        """Keeps the files that jobs need from expiring, and periodically lets the others expire."""
        member = self._member
        cleanup_at_s = time.monotonic() + CLEANUP_S
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            rows = [row for row in member.jobs.values() if row.state != "ended" or row.folder_at]
            rows += self.batch_templates
            new = _referenced_digests(
                row for row in rows if (row.id, row.folder) not in self._pinned
            )
            if new:
                await asyncio.to_thread(self._uploads.pin, new)
            self._pinned = {(row.id, row.folder) for row in rows}
            # Without a lease, this node's view of the jobs may be empty or stale.
            if not (member.is_connected and member.reconciler.has_lease(member.now_ms())):
                cleanup_at_s = time.monotonic() + CLEANUP_S
            elif time.monotonic() >= cleanup_at_s:
                cleanup_at_s = time.monotonic() + CLEANUP_S
                await asyncio.to_thread(self._uploads.unpin_except, _referenced_digests(rows))
                await asyncio.to_thread(member.directories.expire)

    async def deliver_results(self) -> None:
        """Writes back the results of finished jobs that were submitted to this node."""
        while True:
            await asyncio.sleep(BATCH_POLL_INTERVAL_S if self.batch_templates else POLL_INTERVAL_S)
            rows = [
                row
                for row in self._member.jobs.values()
                if row.state == "ended"
                and row.folder_at
                and row.directory_node == self._member.name
            ]
            self._written_back &= {row.id for row in rows}
            for row in rows:
                if row.id not in self._written_back:
                    await self._write_back(row)

    async def _write_back(self, row: JobRow) -> None:
        member = self._member
        try:
            if row.folder != row.sent:
                await self.fetch([row.folder], verify=True)
                with suppress(MaxwellError):  # `write_back` reports it and retains the results.
                    await self.fetch([row.sent], verify=True)
                write, directory = member.directories.write_back, Path(row.folder_at)
                warnings = await asyncio.to_thread(
                    write, row.folder, row.sent, directory, row.name, row.vm
                )
                self.warn(row, warnings)
        except Exception as cause:
            error = as_job_error(cause)
            if error.code == UNREACHABLE and await self._may_have(row.node, row.folder):
                return  # Retry: the results arrive when that node is back.
            self.warn(row, [f"results not written back: {error.message}"])
        self._written_back.add(row.id)
        member.reconciler.amend(row.name, row.id, lambda row: replace(row, folder_at=""))
        member.wake()

    async def _may_have(self, node: str, digest: str) -> bool:
        if (row := self._member.reconciler.nodes.get(node)) is not None and row.is_removed:
            return False
        try:
            await self._size(node, digest)
        except MaxwellError as error:
            return bool(node) and error.code == UNREACHABLE
        return True

    async def _fetch_from_peers(self, digest: str) -> None:
        peers = [
            row for row in self._member.reconciler.members.values() if row.name != self._member.name
        ]
        unreachable = [node.name for node in peers if not node.is_up]
        for node in (node.name for node in peers if node.is_up):
            try:
                return await self._download(node, digest)
            except InsufficientStorage:
                raise
            except (TimeoutError, NatsError):
                unreachable.append(node)
            except MaxwellError as error:
                if error.code == UNREACHABLE:
                    unreachable.append(node)
        if unreachable:
            raise NodeError(
                f"no reachable node has the job's file with SHA-256 {digest}",
                code=UNREACHABLE,
                hint="check these unreachable nodes, which may have the file: "
                f"{', '.join(sorted(unreachable))}",
            )
        raise NodeError(
            f"the job's file with SHA-256 {digest} is missing or corrupt on every node",
            code="MX2032",
            hint="submit the job again",
        )

    async def _size(self, node: str, digest: str) -> int:
        return int(
            (await self._member.relay.request(node, "GET", f"{FILES_PATH}{digest}/size")).body
        )

    async def _download(self, node: str, digest: str) -> None:
        size = await self._size(node, digest)
        with await asyncio.to_thread(self._uploads.receive, digest, size) as upload:
            _, chunks = await self._member.relay.stream(node, f"{FILES_PATH}{digest}")
            while chunk := await asyncio.wait_for(anext(chunks, b""), STALL_TIMEOUT_S):
                await asyncio.to_thread(upload.write, chunk)
            await asyncio.to_thread(upload.finish)


def _referenced_digests(rows: Iterable[JobRow]) -> set[str]:
    digests: set[str] = set()
    for row in rows:
        with log_errors(f"listing the files of job {row.name}"):
            digests.update(digests_of(row))
    return digests


async def read_blocks(path: Path) -> AsyncIterator[bytes]:
    """Reads a file in blocks without blocking the event loop."""
    with path.open("rb") as file:
        while block := await asyncio.to_thread(file.read, BLOCK_BYTES):
            yield block
