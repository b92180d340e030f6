"""Cluster membership: connects the reconciler to JetStream, peers and the engine.

This code runs in the node's API process and uses the local engine as an ordinary client.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import secrets
import socket
import time
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from nats.errors import Error as NatsError

from maxwell.cluster.core import actions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.jobs.error_boundary import log, supervise
from maxwell.cluster.jobs.file_transfer import JobFiles
from maxwell.cluster.jobs.local import LocalJobs
from maxwell.cluster.jobs.name_reservations import PinnedProcesses
from maxwell.cluster.jobs.remote_billing import RemoteBilling
from maxwell.cluster.jobs.rewards import ClusterRewards
from maxwell.cluster.jobs.thermal_migration import ThermalMigration
from maxwell.cluster.jobs.vms.local_vms import LocalVms
from maxwell.cluster.jobs.workdir_transfer import JOBS_DIR, JobDirectories
from maxwell.cluster.transport.jetstream import ClusterStore, connect
from maxwell.cluster.transport.join_option_validation import redact_url
from maxwell.cluster.transport.relay import Relay
from maxwell.daemon.rpc import messages
from maxwell.daemon.storage.uploads import CLUSTER_KEY_FILE
from maxwell.errors import MaxwellError, NodeError
from maxwell.gateway.environment import configured_providers
from maxwell.util.user_file_io import put_file
from maxwell.vm.monitors.selection import has_vm_programs

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container

    from starlette.types import ASGIApp

    from maxwell.api import models as api
    from maxwell.cluster.core.config import ClusterConfig
    from maxwell.cluster.core.state_schema import JobRow, NodeRow
    from maxwell.cluster.transport.jetstream import Client, Subscription
    from maxwell.daemon.http.engine_client import EngineClient
    from maxwell.daemon.storage.uploads import UploadStore

ATTEMPTS_FILE: Final = "cluster.lives"
RECONCILE_INTERVAL_S: Final = 0.5
"""Maximum interval between reconciliation passes."""
METRICS_INTERVAL_S: Final = 2.0
STREAM_CHECK_INTERVAL_S: Final = 60.0
FINISHED_JOBS_MAX: Final = 1_000
"""The number of finished jobs to retain."""
PRUNE_BATCH_MAX: Final = 1_000
"""Maximum number of jobs deleted per metrics interval; must keep up with batches of short jobs."""
RETRIES_BEFORE_WARNING: Final = 5
LEAVE_TIMEOUT_S: Final = 3.0
WATCH_TIMEOUT_S: Final = 1.0
"""Maximum wait for an acknowledged write to appear in the subscription to store updates."""
JOBS_MAX: Final = 1_000
"""Maximum concurrent jobs per node."""


class Member:
    """Runs this node's cluster services.

    Attributes:
        name: the node name.
        reconciler: the reconciler.
        relay: sends requests to peers; set once connected.
        retained_ids: IDs of jobs that must not be pruned until their batch has counted them.
    """

    relay: Relay
    client: Client

    def __init__(self, config: ClusterConfig, engine: EngineClient, uploads: UploadStore) -> None:
        self._config = config
        self._engine = engine
        secret = _load_node_secret(Path(config.state) / CLUSTER_KEY_FILE)
        id_ = hashlib.sha256(b"maxwell node\n" + secret).hexdigest()[:32]
        self.name: Final = config.name or f"{_hostname()}-{id_[:4]}"
        self.vms: Final = LocalVms(self, engine, Path(config.state))
        self.reconciler: Final = Reconciler(
            self.name,
            id_,
            rng=SystemRandom(),
            free_slots=self._free_slots,
            has_checkpoint=self.vms.store.has,
        )
        self.reconciler.metrics = replace(
            self.reconciler.metrics,
            runs_vms=has_vm_programs(),
            providers=configured_providers(os.environ),
        )
        self._store: ClusterStore | None = None
        self._is_full = False
        """Whether the current out-of-storage condition has been logged."""
        self.retained_ids: Container[str] = ()
        self.job_listeners: list[Callable[[str], None]] = []
        """Called with a job's name when its cached row may have changed."""
        self._is_denied = False
        self._wakeup = asyncio.Event()
        self._waiters: set[asyncio.Event] = set()
        self._write_tasks: set[asyncio.Task[None]] = set()
        self.files: Final = JobFiles(self, uploads)
        self.directories: Final = JobDirectories(Path(config.state) / JOBS_DIR, uploads)
        self.thermal: Final = ThermalMigration(self, config, engine, key=secret)
        self.billing: Final = RemoteBilling(self, engine)
        self.rewards: Final = ClusterRewards(self, engine)
        self.pinned: Final = PinnedProcesses(self, engine)
        self.local_jobs: Final = LocalJobs(
            self,
            engine,
            uploads=uploads,
            journal_path=Path(config.state) / ATTEMPTS_FILE,
        )

    @staticmethod
    def now_ms() -> int:
        """Returns monotonic time since boot, including time spent suspended."""
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000

    @property
    def is_connected(self) -> bool:
        """Whether cluster state is synced and this node's name has no conflict."""
        return self._is_synced and not self.reconciler.has_name_conflict

    @property
    def jobs(self) -> dict[str, JobRow]:
        """All cluster jobs; empty while another node holds this node's name."""
        return {} if self.reconciler.has_name_conflict else self.reconciler.jobs

    async def load_job(self, name: str) -> JobRow | None:
        """Returns any job's row."""
        return self.jobs.get(name)

    async def load_nodes(self) -> dict[str, NodeRow]:
        """Returns the latest heartbeat of every member."""
        return self.reconciler.members

    def has_jobs_of(self, home: str) -> bool:
        """Returns whether the cache has every unsettled job of a home node."""
        return self.is_connected and home in self.reconciler.nodes

    def _free_slots(self) -> int:
        return JOBS_MAX - len(self.reconciler.attempts)

    async def run(self, app: ASGIApp, **services: Callable[[], Awaitable[None]]) -> None:
        """Participates in the cluster until shutdown, serving peer requests with `app`.

        `services` are further background loops to run once connected.
        """
        self.local_jobs.adopt()
        join_task = asyncio.ensure_future(self._join())
        ended = asyncio.ensure_future(self._engine.ended.wait())
        await asyncio.wait([join_task, ended], return_when=asyncio.FIRST_COMPLETED)
        ended.cancel()
        if not join_task.done():
            join_task.cancel()  # The node stopped before it joined.
            return
        client, store = join_task.result()
        self._store = store
        async with asyncio.TaskGroup() as tasks:
            workers = [
                tasks.create_task(work)
                for work in (
                    store.listen(),
                    self._reconcile_loop(app),
                    *(supervise(name, loop) for name, loop in services.items()),
                    supervise("publishing metrics", self._metrics_loop),
                    supervise("billing", self.billing.run),
                    supervise("retaining job files", self.files.retain),
                    supervise("delivering results", self.files.deliver_results),
                    supervise("deleting VM checkpoints", self.vms.sweep),
                    self.rewards.register(store),
                    self._run_thermal(store),
                    _maintain_stream(store),
                )
            ]
            await self._engine.ended.wait()
            self.reconciler.is_draining = True  # Do not reschedule jobs onto this node.
            self.reconciler.is_shutting_down = True
            await self.local_jobs.close()
            for task in workers[1:]:
                task.cancel()
            with suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_TIMEOUT_S):
                    await self._leave()
            store.close()
            workers[0].cancel()
        await client.close()

    async def _join(self) -> tuple[Client, ClusterStore]:
        """Connects to NATS and opens the stream, retrying indefinitely."""
        client = self.client = await self._connect()
        await self.pinned.start()
        store = ClusterStore(
            client,
            self._on_node_update,
            self._on_job_update,
            self._on_rollback,
            self.wake,
            on_expired=self.reconciler.forget_job,
        )
        self.relay = Relay(client)
        await _retry(store.open, is_logged=lambda: self._is_denied)
        return client, store

    async def _run_thermal(self, store: ClusterStore) -> None:
        """Runs thermal control once this node has joined the cluster."""
        if self._config.heat is None:
            return
        await self.wait_until(lambda: self.reconciler.has_lease(self.now_ms()))
        await self.thermal.run(await store.shared_key())

    async def _connect(self) -> Client:
        is_logged = False
        while True:
            try:
                return await connect(
                    self._config.url, self.name, on_denied=self._on_permission_denied, log=log
                )
            except MaxwellError as error:
                if not is_logged:
                    log(f"{error.message}; retrying (hint: {error.hint})")
                    is_logged = True
                await asyncio.sleep(1)

    def _on_permission_denied(self, violation: str) -> None:
        """Logs the first NATS permission violation."""
        if not self._is_denied:
            self._is_denied = True
            log(
                f"the NATS user is not authorised to act as node {self.name}: {violation}; set "
                "`--name` to the node name in the user's permissions"
            )

    def drain(self, *, is_on: bool) -> NodeRow:
        """Starts or cancels draining this node, and returns its updated status."""
        self.reconciler.is_draining = is_on
        self.thermal.drain(is_on=is_on)
        if not is_on:
            self.reconciler.cancel_migrations()
        self.reconciler.request_heartbeat()
        self.wake()
        return replace(self.reconciler.nodes[self.name], state="draining" if is_on else "up")

    # Rows.

    def _on_node_update(self, row: NodeRow, revision: int) -> None:
        self.reconciler.on_node_update(row, revision, self.now_ms())
        self._notify()

    def _on_job_update(self, name: str, row: JobRow | None, revision: int) -> None:
        self.reconciler.on_job_update(name, row, revision, self.now_ms())
        for listener in self.job_listeners:
            listener(name)
        self._notify()

    def _on_rollback(self) -> None:
        log("JetStream state was rolled back; restoring this node's cached rows")
        self.reconciler.on_rollback(self.now_ms())

    def wake(self) -> None:
        """Wakes the reconciler and all tasks waiting for state changes."""
        self._wakeup.set()
        self._notify()

    def _notify(self) -> None:
        """Wakes tasks waiting for state changes, and the reconciler if it has work."""
        if self.reconciler.has_work:
            self._wakeup.set()
        for changed in self._waiters:
            changed.set()

    async def wait_until(
        self, predicate: Callable[[], bool], *, timeout_s: float | None = None
    ) -> bool:
        """Waits for a condition on cluster state; returns False on timeout."""
        changed = asyncio.Event()
        self._waiters.add(changed)
        try:
            async with asyncio.timeout(timeout_s):
                while not predicate():
                    await changed.wait()
                    changed.clear()
        except TimeoutError:
            return False
        finally:
            self._waiters.discard(changed)
        return True

    async def write(self, action: actions.WriteNode | actions.WriteJob) -> int | None:
        """Writes to the cluster store; returns the revision, or None on conflict or timeout.

        Raises:
            NodeError: MX2034 if JetStream is full.
        """
        assert self._store is not None
        revision = None
        try:
            revision = await self._store.write(action)
            self._is_full &= revision is None
            if revision is not None and revision > self._store.last_revision:
                # Apply all earlier revisions first.
                store = self._store
                await self.wait_until(
                    lambda: store.last_revision >= revision, timeout_s=WATCH_TIMEOUT_S
                )
        except NodeError as error:
            if not self._is_full:
                self._is_full = True
                log(
                    f"{error.message}; jobs will wait until space is available (hint: {error.hint})"
                )
            raise
        finally:
            self.reconciler.on_write_result(action, revision, self.now_ms())
            self.wake()
        return revision

    async def invalidate_writes(self, name: str) -> None:
        """Tries to advance a job's revision without a change, so that delayed writes conflict."""
        if not (self.relay.is_connected and self.reconciler.has_lease(self.now_ms())):
            return
        row, revision = self.reconciler.jobs.get(name), self.reconciler.revision_of(name)
        if row is None:
            await self._delete_job(name, revision)
        else:
            await self._write_and_forget(actions.WriteJob(row, revision))

    # Reconciliation.

    async def _reconcile_loop(self, app: ASGIApp) -> None:
        loop = asyncio.get_running_loop()
        # Wait for the initial sync.
        await self.wait_until(lambda: self._is_synced, timeout_s=5)
        subscription: Subscription | None = None
        last_logged = ""
        while True:
            self._wakeup.clear()
            if self.reconciler.has_name_conflict and subscription is not None:
                await subscription.unsubscribe()
                subscription = None
            elif not self.reconciler.has_name_conflict and subscription is None:
                subscription = await self.relay.serve(self.name, app)
            planned = self.reconciler.reconcile(self.now_ms())
            self.local_jobs.update_lease(self.reconciler.lease)
            for action in planned:
                self._execute(action)
            status = self._status_message() or last_logged
            if status != last_logged:
                last_logged = status
                log(status)
            timer = loop.call_later(RECONCILE_INTERVAL_S, self._wakeup.set)
            await self._wakeup.wait()
            timer.cancel()

    def _status_message(self) -> str:
        """Returns the membership status to log, or an empty string if unknown."""
        if self.reconciler.has_name_conflict:
            return (
                f"cannot join the cluster: node name {self.name} is already in use; choose "
                "another name with `--name NAME`"
            )
        if self.reconciler.has_lease(self.now_ms()):
            return f"joined the cluster at {redact_url(self._config.url)} as {self.name}"
        return ""

    @property
    def _is_synced(self) -> bool:
        return self._store is not None and self._store.is_synced

    def _execute(self, action: actions.Action) -> None:
        match action:
            case actions.WriteNode() | actions.WriteJob():
                task = asyncio.ensure_future(self._write_and_forget(action))
                self._write_tasks.add(task)
                task.add_done_callback(self._write_tasks.discard)
            case actions.Start(row):
                self.local_jobs.start(row)
            case actions.Stop(name, fence, cause, reason):
                self.local_jobs.stop(fence, messages.Kill(name, reason, cause))
            case actions.MoveVm():
                self.vms.move(action)
            case actions.Renew(name, epoch):
                self.local_jobs.renew(name, epoch)

    async def _write_and_forget(self, action: actions.WriteNode | actions.WriteJob) -> None:
        with suppress(NodeError):  # Already logged; the reconciler retries.
            await self.write(action)

    async def _metrics_loop(self) -> None:
        """Periodically refreshes heartbeat metrics and prunes finished jobs."""
        while True:
            with suppress(MaxwellError):
                node = (await self._engine.request(messages.GetNode(), messages.NodeInfo)).node
                self.reconciler.metrics = _with_metrics(
                    self.reconciler.metrics, node, self._config.full_mw
                )
            await asyncio.sleep(METRICS_INTERVAL_S)
            await self._prune_jobs()

    async def _prune_jobs(self) -> None:
        """Deletes this node's finished jobs, except the cluster's newest `FINISHED_JOBS_MAX`."""
        if self.reconciler.has_name_conflict:
            return
        prunable = [
            (row, revision)
            for row, revision in self.reconciler.excess_finished_jobs(FINISHED_JOBS_MAX)
            if row.home == self.name
            and not (row.grants or row.folder_at or row.id in self.retained_ids)
        ]
        for row, revision in prunable[:PRUNE_BATCH_MAX]:
            await self._delete_job(row.name, revision)

    async def _delete_job(self, name: str, revision: int) -> None:
        assert self._store is not None
        # Version 1 nodes cannot reuse the name of a job whose delete marker has expired.
        expires = all(node.schema_max > 1 for node in self.reconciler.nodes.values() if node.is_up)
        await self._store.delete_job(name, revision, expires=expires)

    async def _leave(self) -> None:
        """Releases jobs and marks this node as `left`, so that peers take over at once."""
        while True:
            for action in self.reconciler.reconcile(self.now_ms()):
                if isinstance(action, actions.WriteNode | actions.WriteJob):
                    self._execute(action)
            if not self._write_tasks:
                break
            await asyncio.wait(self._write_tasks)
        if all(
            attempt.state in ("ended", "refused") for attempt in self.reconciler.attempts.values()
        ):
            action = self.reconciler.leave()
            if action is not None:
                await self._write_and_forget(action)


async def _maintain_stream(store: ClusterStore) -> None:
    """Periodically upgrades the stream's settings, logging each problem once."""
    logged: set[str] = set()
    while True:
        with suppress(TimeoutError, NatsError):
            for warning in set(await store.upgrade_stream()) - logged:
                logged.add(warning)
                log(warning)
        await asyncio.sleep(STREAM_CHECK_INTERVAL_S)


def _with_metrics(before: NodeRow, node: api.Node, full_mw: int) -> NodeRow:
    capacity_mw = full_mw if node.power_cap_mw is None else min(full_mw, node.power_cap_mw)
    return replace(
        before,
        cells=node.cells,
        price_ppm=max(1_000_000, node.price_ppm),
        headroom_mw=max(0, capacity_mw - node.power_mw),
        power_mw=node.power_mw,
        runs_vms=before.runs_vms or has_vm_programs(),
    )


def _hostname() -> str:
    """Returns the hostname, sanitized for use in a NATS subject."""
    name = socket.gethostname().partition(".")[0]
    return "".join(c if c.isascii() and c.isalnum() else "-" for c in name)[:40] or "node"


def _load_node_secret(path: Path) -> bytes:
    """Loads the seed of this node's key, creating it on first use."""
    try:
        return bytes.fromhex(path.read_text("ascii"))
    except FileNotFoundError:
        secret = secrets.token_bytes(32)
        put_file(path, f"{secret.hex()}\n".encode(), secret=True)
        return secret


async def _retry(work: Callable[[], object], *, is_logged: Callable[[], bool]) -> None:
    """Retries until success, since the NATS servers may still be electing a leader."""
    for tries in itertools.count(1):
        if tries == RETRIES_BEFORE_WARNING and not is_logged():
            log(
                "failed to open the cluster's stream; check that JetStream is enabled and that "
                "this node's NATS user may access it"
            )
        try:
            await work()  # type: ignore[misc]
        except Exception:
            await asyncio.sleep(1)
        else:
            return
