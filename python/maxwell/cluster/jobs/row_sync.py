"""Moves rows between the reconciler, JetStream and peers, and wakes tasks that wait for them.

Peers notify a node only of the rows that involve it (`_is_current`). Any other row must be read:
once by `load_job`, or repeatedly by `_follow` for as long as a task waits for it in `wait_until`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import batched, starmap
from typing import TYPE_CHECKING, Final

import msgspec
from nats.errors import Error as NatsError

from maxwell.cluster.core import actions, row_versions
from maxwell.cluster.core.job_phases import transition_error
from maxwell.cluster.core.membership import GROUP_SIZE
from maxwell.cluster.jobs.error_boundary import log
from maxwell.cluster.transport.jetstream import ClusterStore, key_of
from maxwell.cluster.transport.payload_limit import fit_row
from maxwell.errors import NodeError
from maxwell.node.async_tasks import within

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from maxwell.cluster.core.state_schema import JobRow, NodeRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.transport.connection import Client

READ_TIMEOUT_S: Final = 3.0
FIRST_SYNC_MS: Final = 10_000
"""How long after start-up lookups wait for the cluster's rows."""
FOLLOW_S_MIN: Final = 0.05
FOLLOW_S_MAX: Final = 2.0
"""Bounds of the growing interval at which a waiting client's node reads another node's job."""
DELETES_MAX: Final = 50
"""Maximum number of concurrent deletions."""


class RowSync:
    """Executes the reconciler's store actions, and reads other rows on demand.

    Attributes:
        store: the cluster store, once connected.
        wakeup: set when a reconciliation pass is due.
    """

    _client: Client

    def __init__(self, member: MemberContext) -> None:
        self._member, self._reconciler = member, member.reconciler
        self.store: ClusterStore | None = None
        self.wakeup: Final = asyncio.Event()
        self._waiters: dict[str, dict[asyncio.Event, None]] = {}
        """The waiting tasks by job name. Those under the empty name wake on every change."""
        self._membership_changes = 0
        self._sync_due_ms = member.now_ms() + FIRST_SYNC_MS
        self._is_full = False
        """Whether the current out-of-storage condition has been logged."""
        self._oversized: set[str] = set()
        """The errors that have been logged about rows above the server's payload limit."""

    def connect(self, client: Client) -> ClusterStore:
        reconciler, now_ms = self._reconciler, self._member.now_ms

        def on_node(
            handle: Callable[[NodeRow, int, int], None], row: NodeRow, revision: int
        ) -> None:
            if reconciler.leases.is_replayed(row, revision):
                store.on_lost_writes()
            else:
                handle(row, revision, now_ms())
                self._notify()

        def on_found(name: str, row: JobRow | None, revision: int) -> None:
            reconciler.watch.on_found(name, row, revision, now_ms())
            if name in reconciler.jobs:
                self._notify(name)

        def on_rollback() -> None:
            log("JetStream state was rolled back; restoring this node's cached rows")
            reconciler.on_rollback(now_ms())

        self._client = client
        store = self.store = ClusterStore(
            client,
            partial(on_node, reconciler.on_node_update),
            self._on_job,
            on_rollback,
            self.wake,
            clock=self._member.clock,
            on_expired=reconciler.forget_job,
            on_announcement=partial(on_node, reconciler.on_announcement),
            on_found=on_found,
            watched_keys=self._watched_keys,
        )
        return store

    def _watched_keys(self) -> Sequence[str]:
        """Returns the keys of all announcements, and of the heartbeats that this node follows."""
        ring = self._reconciler.membership.ring
        names = ["*"] if len(ring.up) <= GROUP_SIZE + 1 else [self._member.name, *ring.watched]
        return ["member.*", *(key_of("node", name) for name in names)]

    def _on_job(self, name: str, row: JobRow | None, revision: int) -> None:
        if self._reconciler.on_job_update(name, row, revision, self._member.now_ms()):
            self._notify(name)

    def on_notification(self, data: bytes) -> None:
        """Handles a row that a peer has sent."""
        with suppress(msgspec.DecodeError, row_versions.UnsupportedSchemaError):
            revision, data = row_versions.split_revision(data)
            row = row_versions.decode_job(data)
            self._on_job(row.name, row, revision)

    # Waiting.

    def wake(self, job: str = "") -> None:
        """Wakes the reconciler, and the tasks that wait for `job` or for any change."""
        self.wakeup.set()
        self._notify(job)

    def _notify(self, job: str = "") -> None:
        for listener in self._member.job_listeners if job else ():
            listener(job)
        if self._reconciler.has_work:
            self.wakeup.set()
        names, changes = {"", job}, self._reconciler.membership.changes
        if changes != self._membership_changes:
            names, self._membership_changes = self._waiters, changes
        for name in names:
            for changed in self._waiters.get(name, ()):
                changed.set()

    async def wait_until(
        self, predicate: Callable[[], bool], *, timeout_s: float | None = None, job: str = ""
    ) -> bool:
        """Waits for a condition on cluster state; returns False on timeout.

        With `job`, the condition may depend only on that job and on the states of nodes. The job's
        row is then kept current, even if the job does not involve this node.
        """
        if job and not self._reconciler.revision_of(job):
            await self.find_job(job)  # A row that has left the cache would look deleted.
        if predicate():
            return True
        changed = asyncio.Event()
        self._waiters.setdefault(job, {})[changed] = None
        is_brief = timeout_s is not None and timeout_s < FOLLOW_S_MAX
        needs_reads = job and not (is_brief and self._is_current(job))
        follower = asyncio.create_task(self._follow(job, changed)) if needs_reads else None
        try:
            async with asyncio.timeout(timeout_s):
                while not predicate():
                    await changed.wait()
                    changed.clear()
        except TimeoutError:
            return False
        finally:
            if follower is not None:
                follower.cancel()
            del self._waiters[job][changed]
            if not self._waiters[job]:
                del self._waiters[job]
        return True

    async def _follow(self, name: str, changed: asyncio.Event) -> None:
        delay_s = FOLLOW_S_MIN
        while changed in self._waiters.get(name, ()):
            await asyncio.sleep(FOLLOW_S_MAX if self._is_current(name) else delay_s)
            delay_s = min(FOLLOW_S_MAX, delay_s * 1.1)
            await self.find_job(name)
            changed.set()

    # Reads.

    def _is_current(self, name: str) -> bool:
        """Returns whether this node is told of every change to a job's row."""
        row = self._reconciler.unsettled.get(name)
        return row is not None and self._reconciler.watch.needs(row)

    async def load_job(self, name: str) -> JobRow | None:
        """Returns any job's row, and caches it briefly.

        Raises:
            NodeError: MX2030 if the row cannot be read.
        """
        if not (self._member.is_connected and self._is_current(name)):
            self._reconciler.watch.visit(name, self._member.now_ms())
            if not await self._read(name, self._reconciler.on_job_update):
                raise NodeError(
                    f"failed to read job {name!r} from the cluster",
                    code="MX2030",
                    hint="check that the NATS server is running, then try again",
                )
        return self._member.jobs.get(name)

    async def await_first_sync(self) -> None:
        """Gives an API process that has just started some time to reach the cluster."""
        await self.wait_until(
            lambda: self.store is not None and self.store.is_synced,
            timeout_s=(self._sync_due_ms - self._member.now_ms()) / 1_000,
        )

    async def find_job(self, name: str) -> JobRow | None:
        """Like `load_job`, but returns the cached row while the cluster is unreachable."""
        # Just after a restart, the engine's last attempt would pass for the job's status.
        await self.await_first_sync()
        if self._member.is_connected:
            with suppress(NodeError):
                await self.load_job(name)
        return self._member.jobs.get(name)

    async def _read(
        self, name: str, handle: Callable[[str, JobRow | None, int, int], object]
    ) -> bool:
        if self.store is None:
            return False
        known = self._reconciler.revision_of(name)
        found = await within(READ_TIMEOUT_S, self.store.read_job(name))
        if found is None:
            return False
        if found[1]:  # Its revision, which is 0 if the key does not exist.
            handle(name, *found, self._member.now_ms())
        else:
            self._reconciler.watch.on_missing(name, known, self._member.now_ms())
        if self._reconciler.revision_of(name) != known:
            self._notify(name)
        return True

    async def load_nodes(self) -> dict[str, NodeRow]:
        """Returns the latest heartbeat of every member. Without NATS, returns the cached ones."""
        is_watched = "node.*" in self._watched_keys()
        if self.store is not None and self._member.relay.is_connected and not is_watched:
            with suppress(TimeoutError, NatsError):
                async with asyncio.timeout(READ_TIMEOUT_S):
                    await self.store.scan("node")
        return self._reconciler.members

    async def scan_jobs(self) -> bool:
        """Caches every stored row that this node needs. Returns whether that succeeded."""
        assert self.store is not None
        try:
            await self.store.scan("job")
        except TimeoutError, NatsError:
            return False
        return True

    # Writes.

    def amend(self, row: JobRow, change: actions.Amendment) -> None:
        """Queues a change to a job's row, and has it written without waiting for the next pass."""
        self._reconciler.amend(row.name, row.id, change)
        self.wake()

    async def execute(self, action: actions.StoreAction) -> None:
        """Executes an action. The reconciler repeats those that fail."""
        assert self.store is not None
        match action:
            case actions.WriteNode() | actions.WriteJob():
                with suppress(NodeError):  # Already logged.
                    await self.write(action)
            case actions.Announce():
                try:
                    await self.store.announce(action)
                except NodeError as error:
                    self._log_oversized(error)
            case actions.Notify(nodes, row, revision):
                try:
                    data = row_versions.encode_with_revision(fit_row(row, self._client), revision)
                except NodeError as error:
                    self._log_oversized(error)
                    return
                for node in nodes:
                    await self._member.relay.notify(node, data)
            case actions.ReadJob(name):
                await self._read(name, self._reconciler.watch.on_read)
            case actions.ScanJobs():
                if not await self.scan_jobs():
                    await asyncio.sleep(1)
                    self._reconciler.watch.reload()
                self._reconciler.watch.on_scanned()
                self.wake()

    async def write(self, action: actions.WriteNode | actions.WriteJob) -> int | None:
        """Writes to the cluster store; returns the revision, or None on conflict or timeout.

        Raises:
            NodeError: MX2034 if JetStream is full, MX1006 if the row exceeds `max_payload`.
        """
        assert self.store is not None
        if isinstance(action, actions.WriteJob):
            self._check_transition(action)
        revision = None
        try:
            revision = await self.store.write(action)
            self._is_full &= revision is None  # A successful write ends that condition.
        except NodeError as error:
            if error.code == "MX1006":
                self._log_oversized(error)
            elif not self._is_full:
                self._is_full = True
                log(
                    f"{error.message}; jobs will wait until space is available (hint: {error.hint})"
                )
            raise
        finally:
            self._reconciler.on_write_result(action, revision, self._member.now_ms())
            self.wake(action.row.name if isinstance(action, actions.WriteJob) else "")
        return revision

    def _check_transition(self, action: actions.WriteJob) -> None:
        """Only logs an invalid transition, because a peer may have written the earlier row."""
        name = action.row.name
        if action.last != self._reconciler.revision_of(name):
            return  # The cache no longer has the row that the write is based on.
        if error := transition_error(self._reconciler.jobs.get(name), action.row):
            log(error)

    def _log_oversized(self, error: NodeError) -> None:
        if error.message not in self._oversized:
            self._oversized.add(error.message)
            log(f"{error.message} (hint: {error.hint})")

    async def invalidate_writes(self, name: str) -> None:
        """Tries to advance a job's revision without a change, so that delayed writes conflict."""
        if not (
            self._member.relay.is_connected and self._reconciler.has_lease(self._member.now_ms())
        ):
            return
        row, revision = self._reconciler.jobs.get(name), self._reconciler.revision_of(name)
        if row is None:
            await self._delete_job(name, revision)
        else:
            await self.execute(actions.WriteJob(row, revision))

    async def prune(self, kept_ids: Container[str], kept_names: Container[str]) -> None:
        """Deletes this node's oldest finished jobs, except those with the given IDs or names."""
        now_ms = self._member.now_ms()
        if self._reconciler.has_lease(now_ms):
            excess = self._reconciler.watch.excess_finished_jobs(now_ms, kept_ids, kept_names)
            for group in batched(excess, DELETES_MAX, strict=False):
                await asyncio.gather(*starmap(self._delete_job, group))

    async def _delete_job(self, name: str, revision: int) -> None:
        assert self.store is not None
        if deleted := await self.store.delete_job(name, revision):
            self._on_job(name, None, deleted)
        else:
            await self.execute(actions.ReadJob(name))
