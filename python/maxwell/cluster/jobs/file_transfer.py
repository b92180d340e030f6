"""Transfers job files between nodes by SHA-256, and retains them while jobs need them.

These are a job's uploads, and the archives of its directory: `row.sent` as submitted, and
`row.folder` with its latest results. To *pin* a file is to protect it from expiry. `retain` pins
the files of jobs and of batches' template rows, and keeps a replica of each on a peer.

Each pass of `retain` takes the changed rows (`_due_rows`), pins their files and calls `_repair`.
That copies an ended job's results only if they wait for a node that is down, and are not kept.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from nats.errors import Error as NatsError

from maxwell.client.upload_selection import BLOCK_BYTES
from maxwell.cluster.core.job_status import has_kept_result
from maxwell.cluster.jobs.error_boundary import log, log_errors
from maxwell.cluster.jobs.file_replicas import FileReplicas
from maxwell.cluster.jobs.peer_files import (
    FILES_PATH,
    IMAGES_PATH,
    UNREACHABLE,
    ReplicationRequest,
    digests_of,
)
from maxwell.cluster.jobs.result_delivery import ResultDelivery
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.storage.uploads import InsufficientStorage
from maxwell.util.printable_text import encodable
from maxwell.util.shared_tasks import result_of
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Sequence
    from pathlib import Path

    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.job_cache import DueJobs
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.storage.uploads import UploadStore

POLL_INTERVAL_S: Final = 0.5
CLEANUP_S: Final = 60.0
"""Interval between cleanups of unused job files."""
FIRST_CLEANUP_S: Final = 600.0
"""The delay after this node gains its lease, in which peers renew or fetch their replicas."""
REPAIR_RETRY_S: Final = 10.0
STALL_TIMEOUT_S: Final = 60.0
SIZE_TIMEOUT_S: Final = 10.0
WARNINGS_MAX: Final = 20
"""Maximum number of warnings stored per job; the oldest are dropped."""


class JobFiles:
    """Downloads, replicates and retains job files."""

    def __init__(self, member: MemberContext, uploads: UploadStore) -> None:
        self._member = member
        self._uploads = uploads
        self.replicas: Final = FileReplicas(member)
        self._downloads: dict[str, asyncio.Task[None]] = {}
        self._pinned: dict[str, tuple[str, list[str]]] = {}
        """Each job's current archive, and its files that are protected from expiry, by job ID."""
        self._unchecked: dict[str, JobRow] = {}
        """The due jobs, until a pass has pinned and replicated all of their files."""
        self._template_ids: set[str] = set()
        self.batch_templates: list[JobRow] = []
        """The templates of this node's batches, whose files queued jobs still need."""
        self.retry_inputs: dict[str, JobRow] = {}
        """The same for the directories of the batches that may be retried, by name."""

    @cached_property
    def results(self) -> ResultDelivery:
        """The delivery of results. It follows all rows, so an instance `with_store` has none."""
        return ResultDelivery(self._member)

    @cached_property
    def _due(self) -> DueJobs:
        return self._member.reconciler.due_jobs()

    def with_store(self, uploads: UploadStore) -> JobFiles:
        """Returns an instance that downloads to another store."""
        return JobFiles(self._member, uploads)

    def store_with(self, digest: str) -> UploadStore:
        """Returns the local store that has a file, if any does. Blocks on disk I/O."""
        results = self._member.results.store
        return self._uploads if results.find(digest) is None else results

    def sources_of(self, row: JobRow) -> list[str]:
        """Returns the nodes that are likely to have a job's files, the likeliest first."""
        reconciler = self._member.reconciler
        holder = reconciler.holder_of(row.home)
        return [*row.copies, holder, row.origin, row.node, reconciler.successor_of(holder)]

    async def fetch(
        self,
        digests: Iterable[str],
        sources: Sequence[str] = (),
        *,
        verify: bool = False,
        is_exhaustive: bool = True,
    ) -> None:
        """Downloads the files that this node lacks, and protects all of them from expiry.

        A download continues if the caller is cancelled.

        Args:
            sources: the nodes to ask first.
            verify: whether to check local copies and replace corrupt ones.
            is_exhaustive: whether to ask every node if neither those nor the nearest have a file.

        Raises:
            MaxwellError: MX2032 if no node has a file, MX2031 if an unreachable node may have it,
                MX2022 if this node cannot store it.
        """
        for digest in sorted(set(digests)):
            if verify:
                await asyncio.to_thread(self._uploads.discard_if_corrupt, digest)
            if digest not in self._downloads:
                task = asyncio.create_task(self._fetch(digest, sources, is_exhaustive))
                task.add_done_callback(lambda task: task.cancelled() or task.exception())
                self._downloads[digest] = task
            await result_of(self._downloads[digest])

    async def serve(self, request: ReplicationRequest) -> None:
        """Carries out a peer's request; raises like `fetch`."""
        await self.fetch(request.digests, [request.source], is_exhaustive=not request.source)
        if request.result is not None:
            await self._member.results.accept(request.result, request.source)
        for digest in request.undelivered:
            await asyncio.to_thread(self._member.directories.keep_undelivered, digest)
        for digest in request.delivered:
            await asyncio.to_thread(self._member.directories.delete_results, digest)

    async def replicate(self, row: JobRow) -> JobRow:
        """Copies the files of a new job or batch to a peer, so that it survives this node.

        Returns the row, with a warning if no peer has stored them. Raises MX2022 if the cluster
        has no room for further results.
        """
        self._member.results.check_room()
        try:
            await self._replicate(row, digests_of(row))
        except MaxwellError as error:
            warning = f"failed to copy the job's files to a second node: {error.message}"
            return self.report(row, [warning])(row)
        return row

    async def _replicate(self, row: JobRow, digests: list[str]) -> None:
        await self.replicas.ensure(digests, row.copies)
        vm, reconciler = row.vm, self._member.reconciler
        if vm is None or not vm.image or row.state == "ended":
            return
        peer = next((name for name in reconciler.group if reconciler.nodes[name].runs_vms), "")
        if peer and not (vm.is_implicit and row.restart == "never"):
            with suppress(MaxwellError):
                await self._member.relay.request(peer, "POST", IMAGES_PATH + vm.image)

    def report(self, row: JobRow, warnings: list[str]) -> Amendment:
        """Logs problems with a job's files, and returns the change that tells the submitter."""
        for warning in warnings:
            log(f"job {row.name}: {warning}")
        new = [encodable(f"node {self._member.name}: {warning}") for warning in warnings]

        def append(row: JobRow) -> JobRow:
            older = [warning for warning in row.warnings if warning not in new]
            return replace(row, warnings=(*older, *new)[-WARNINGS_MAX:])

        return append

    def is_responsible(self, row: JobRow) -> bool:
        """Returns whether this node must keep a job's files on two nodes."""
        if row.state == "ended" and self._is_up(row.node):
            return row.node == self._member.name
        holder = row.home if self._is_up(row.home) else self._member.reconciler.holder_of(row.home)
        return holder == self._member.name

    def _is_up(self, name: str) -> bool:
        node = self._member.reconciler.nodes.get(name)
        return node is not None and node.is_up

    async def retain(self) -> None:
        """Keeps the files that jobs need on two nodes, and periodically lets the others expire."""
        member, clock = self._member, self._member.clock
        cleanup_at_s, repair_at_s = clock.monotonic_s() + FIRST_CLEANUP_S, 0.0
        while True:
            await asyncio.sleep(until_tick_s(POLL_INTERVAL_S))
            rows = self._due_rows()
            await self._pin(rows)
            # Without a lease, this node's view of the jobs may be empty or stale.
            if not (member.is_connected and member.reconciler.has_lease(member.now_ms())):
                cleanup_at_s = clock.monotonic_s() + FIRST_CLEANUP_S
                continue
            if clock.monotonic_s() >= cleanup_at_s:
                cleanup_at_s = clock.monotonic_s() + CLEANUP_S
                needed = {digest for _, digests in self._pinned.values() for digest in digests}
                self.replicas.forget_except(needed)
                await asyncio.to_thread(self._uploads.unpin_except, needed)
                await asyncio.to_thread(member.directories.expire)
            if clock.monotonic_s() < repair_at_s:
                continue
            if await self._repair(rows):
                self._unchecked.clear()
            else:
                repair_at_s = clock.monotonic_s() + REPAIR_RETRY_S

    def _due_rows(self) -> list[JobRow]:
        """Returns the jobs and templates to check, and forgets those that need no files."""
        for job_id, row in self._due.take().items():
            if row and (row.state != "ended" or row.folder_at):
                self._unchecked[job_id] = row
            else:
                self._unchecked.pop(job_id, None)
                self._pinned.pop(job_id, None)
        templates = {row.id: row for row in (*self.batch_templates, *self.retry_inputs.values())}
        for template_id in self._template_ids - templates.keys():
            self._pinned.pop(template_id, None)
        self._template_ids = set(templates)
        return [*self._unchecked.values(), *templates.values()]

    async def _pin(self, rows: list[JobRow]) -> None:
        pinned, new = dict[str, tuple[str, list[str]]](), set[str]()
        for row in rows:
            if row.id not in self._pinned or self._pinned[row.id][0] != row.folder:
                digests: list[str] = []
                with log_errors(f"listing the files of job {row.name}"):
                    digests = digests_of(row)
                pinned[row.id] = row.folder, digests
                new.update(digests)
        if new:
            await asyncio.to_thread(self._uploads.pin, new)
        self._pinned |= pinned

    async def _repair(self, rows: list[JobRow]) -> bool:
        """Renews replicas and replaces lost ones. Returns False if any is still missing."""
        reconciler, failed = self._member.reconciler, set[str]()
        for row in rows if reconciler.group else ():
            digests = self._pinned[row.id][1]
            if row.state == "ended":
                is_waiting = row.folder != row.sent and not self._is_up(row.directory_node)
                digests = [row.folder] if is_waiting and not has_kept_result(row) else []
            due = [d for d in digests if d not in failed and not self.replicas.node_of(d)]
            if not (due and self.is_responsible(row)):
                continue
            try:
                await self.fetch(due, self.sources_of(row), is_exhaustive=False)
                await self._replicate(row, due)
            except MaxwellError:
                failed.update(due)
                continue
            if row.folder != row.sent and (peer := self.replicas.node_of(row.folder)):
                change = partial(_with_copies, row.folder, (self._member.name, peer))
                reconciler.amend(row.name, row.id, change)
        return not failed

    async def may_have(self, node: str, digest: str) -> bool:
        """Returns whether a member has a file or cannot be asked."""
        if (row := self._member.reconciler.nodes.get(node)) is None or row.is_removed:
            return False
        try:
            if row.is_up:
                await self._size(node, digest)
        except MaxwellError as error:
            return error.code == UNREACHABLE
        return True

    async def _fetch(self, digest: str, sources: Sequence[str], is_exhaustive: bool) -> None:
        reconciler = self._member.reconciler
        try:
            if not await asyncio.to_thread(self._find_locally, digest):
                others = reconciler.nodes if is_exhaustive else ()
                await self._fetch_from_peers(digest, (*sources, *reconciler.group, *others))
            await asyncio.to_thread(self._uploads.pin, [digest])
        finally:
            del self._downloads[digest]

    def _find_locally(self, digest: str) -> bool:
        """Returns whether this store has a file, which it may copy from the node's other one."""
        if self._uploads.find(digest) is None:
            (source := self._member.files.store_with(digest)).discard_if_corrupt(digest)
            self._uploads.copy_from(source, [digest])
        return self._uploads.find(digest) is not None

    async def _fetch_from_peers(self, digest: str, peers: Iterable[str]) -> None:
        unreachable: list[str] = []
        for name in dict.fromkeys(peers):
            node = self._member.reconciler.nodes.get(name)
            if node is None or node.is_removed or name == self._member.name:
                continue
            try:
                if node.is_up:
                    return await self._download(name, digest)
            except InsufficientStorage:
                raise
            except TimeoutError, NatsError:
                pass
            except MaxwellError as error:
                if error.code != UNREACHABLE:
                    continue
            unreachable.append(name)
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
        relay, path = self._member.relay, f"{FILES_PATH}{digest}/size"
        return int((await relay.request(node, "GET", path, timeout_s=SIZE_TIMEOUT_S)).body)

    async def _download(self, node: str, digest: str) -> None:
        size = await self._size(node, digest)
        with await asyncio.to_thread(self._uploads.receive, digest, size) as upload:
            _, chunks = await self._member.relay.stream(node, f"{FILES_PATH}{digest}")
            while chunk := await asyncio.wait_for(anext(chunks, b""), STALL_TIMEOUT_S):
                await asyncio.to_thread(upload.write, chunk)
            await asyncio.to_thread(upload.finish)


def _with_copies(digest: str, nodes: tuple[str, ...], row: JobRow) -> JobRow:
    copies = tuple(dict.fromkeys((*row.copies, *nodes)))
    return replace(row, copies=copies) if row.folder == digest else row


async def read_blocks(path: Path) -> AsyncIterator[bytes]:
    with path.open("rb") as file:
        while block := await asyncio.to_thread(file.read, BLOCK_BYTES):
            yield block
