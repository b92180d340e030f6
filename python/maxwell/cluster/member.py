"""Cluster membership: connects the reconciler to JetStream, peers and the engine.

This code runs in the node's API process and uses the local engine as an ordinary client. Each pass
of `_reconcile_loop` asks the reconciler for actions, which `_execute` hands to the services.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import secrets
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from nats.errors import Error as NatsError

from maxwell.cluster.core import actions
from maxwell.cluster.core.outdated_peers import upgrade_advice
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.jobs.disk_eviction import evict_jobs
from maxwell.cluster.jobs.drain_mark import is_marked_drained, mark_drained, marked_deadline
from maxwell.cluster.jobs.engine_monitor import EngineMonitor
from maxwell.cluster.jobs.env_encryption import EnvEncryption
from maxwell.cluster.jobs.error_boundary import log, supervise
from maxwell.cluster.jobs.file_transfer import JobFiles
from maxwell.cluster.jobs.join_progress import JoinProgress
from maxwell.cluster.jobs.kept_results import KeptResults
from maxwell.cluster.jobs.local import LocalJobs
from maxwell.cluster.jobs.name_reservations import PinnedProcesses
from maxwell.cluster.jobs.provider_probes import ProviderProbes
from maxwell.cluster.jobs.queue_worker import QueueWorker
from maxwell.cluster.jobs.remote_billing import RemoteBilling
from maxwell.cluster.jobs.rewards import ClusterRewards
from maxwell.cluster.jobs.row_sync import RowSync
from maxwell.cluster.jobs.thermal_migration import ThermalMigration
from maxwell.cluster.jobs.tree_pool import JOBS_DIR
from maxwell.cluster.jobs.vms.local_vms import LocalVms
from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.cluster.transport.join_option_validation import redact_url
from maxwell.cluster.transport.nats_warnings import NatsWarnings
from maxwell.cluster.transport.relay import Relay
from maxwell.cluster.transport.work_queue import WorkQueue
from maxwell.errors import MaxwellError, NodeError
from maxwell.gateway.shared.environment import configured_providers
from maxwell.node.async_tasks import spawn, within
from maxwell.node.rpc import messages
from maxwell.node.storage.uploads import CLUSTER_KEY_FILE
from maxwell.util.ticks import until_tick_s
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Mapping

    from starlette.types import ASGIApp

    from maxwell.cluster.core.config import ClusterConfig
    from maxwell.cluster.core.state_schema import JobRow, NodeRow
    from maxwell.cluster.jobs.host import MemberHost
    from maxwell.cluster.jobs.member_interface import HeldLedgers
    from maxwell.cluster.transport.connection import Client, Subscription
    from maxwell.cluster.transport.jetstream import ClusterStore
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.storage.uploads import UploadStore

ATTEMPTS_FILE: Final = "cluster.lives"
RECONCILE_INTERVAL_S: Final = 0.5
"""Maximum interval between reconciliation passes."""
PRUNE_INTERVAL_S: Final = 2.0
STREAM_CHECK_INTERVAL_S: Final = 60.0
REPLICA_CHECK_INTERVAL_S: Final = 5.0
"""Applies with a bundle, where stopping a node also stops a NATS server."""
LEAVE_TIMEOUT_S: Final = 3.0
DRAIN_TIMEOUT_S: Final = 5.0
"""How long a drain waits for its heartbeat; less than a forwarding peer waits for the answer."""


class Member:
    """Runs this node's cluster services.

    Attributes:
        relay: sends requests to peers.
        rows: reads, writes and waits for the cluster's rows.
        retained_ids: IDs of jobs that must not be pruned until their batch has counted them.
    """

    client: Client
    ledger: HeldLedgers
    _queue: QueueWorker

    def __init__(
        self, config: ClusterConfig, engine: EngineClient, uploads: UploadStore, host: MemberHost
    ) -> None:
        self._config = config
        self._public_url = redact_url(config.url)
        self._host = host
        self._engine = engine
        self.clock: Final = engine.clock
        secret = _load_node_secret(Path(config.state) / CLUSTER_KEY_FILE)
        id_ = hashlib.sha256(b"maxwell node\n" + secret).hexdigest()[:32]
        self.name: Final = config.name or f"{_hostname()}-{id_[:4]}"
        self._connection_stats: Mapping[str, int] = {"reconnects": 0}
        self.relay: Final = Relay()
        self.vms: Final = LocalVms(self, engine, Path(config.state))
        self._monitor = EngineMonitor(self, engine, host, config)
        self.reconciler: Final = Reconciler(
            self.name,
            id_,
            rng=SystemRandom(),
            instance=_instance_id(Path(config.state), self.clock.boot_id()),
            is_responsive=self._monitor.is_responsive,
            has_checkpoint=self.vms.store.has,
            reconnects=lambda: self._connection_stats["reconnects"],
        )
        self.reconciler.metrics = replace(
            self.reconciler.metrics,
            runs_vms=host.runs_vms(),
            has_env_key=bool(config.env_key_file),
            providers=configured_providers(os.environ),
            drain_deadline=marked_deadline(Path(config.state)),
        )
        self.reconciler.leases.is_draining = is_marked_drained(Path(config.state))
        self.rows: Final = RowSync(self)
        self.join_progress: Final = JoinProgress(self, self._monitor)
        self.retained_ids: Container[str] = ()
        self.job_listeners: list[Callable[[str], None]] = []
        """Called with a job's name when its cached row may have changed."""
        self._is_denied = False
        self.nats_warnings: Final = NatsWarnings(config.url, log, host.bundle)
        self._store_tasks: set[asyncio.Task[None]] = set()
        self.env: Final = EnvEncryption(self.reconciler, config.env_key_file)
        self.files: Final = JobFiles(self, uploads)
        self.results: Final = KeptResults(self, Path(config.state))
        self.directories: Final = JobDirectories(
            Path(config.state) / JOBS_DIR, uploads, may_mount=config.may_mount
        )
        self.thermal: Final = ThermalMigration(self, config, engine, key=secret)
        self.billing: Final = RemoteBilling(self, engine)
        self.reconciler.assignment.holds_accounts = lambda: self.billing.holds(self.name)
        self.rewards: Final = ClusterRewards(self, engine)
        self.pinned: Final = PinnedProcesses(self, engine, self._monitor.on_change)
        self._probes = ProviderProbes(self, host, self._monitor)
        self.local_jobs: Final = LocalJobs(
            self,
            engine,
            uploads=uploads,
            journal_path=Path(config.state) / ATTEMPTS_FILE,
            probes=self._probes,
        )

    def now_ms(self) -> int:
        """Returns monotonic time since boot, including time spent suspended."""
        return self.clock.boot_ns() // 1_000_000

    @property
    def is_connected(self) -> bool:
        """Whether cluster state is synced and nothing keeps this node from joining."""
        leases = self.reconciler.leases
        return self._is_synced and not (leases.has_name_conflict or leases.awaits_upgrade)

    @property
    def is_awaiting_lease(self) -> bool:
        """Whether this node does not know yet if its row is from a crash or from a running copy."""
        leases = self.reconciler.leases
        is_own = leases.rival is not None and leases.rival.id == leases.metrics.id
        return is_own and leases.has_name_conflict and not leases.is_duplicate

    @property
    def jobs(self) -> dict[str, JobRow]:
        """The cached jobs; empty while another node holds this node's name."""
        return {} if self.reconciler.leases.has_name_conflict else self.reconciler.jobs

    async def run(self, app: ASGIApp, **services: Callable[[], Awaitable[None]]) -> None:
        """Participates in the cluster until shutdown, serving peer requests with `app`.

        `services` are further background loops to run once connected.
        """
        self.local_jobs.adopt()
        reporting = asyncio.ensure_future(self.join_progress.report())
        join_task = asyncio.ensure_future(self._join())
        ended = asyncio.ensure_future(self._engine.ended.wait())
        await asyncio.wait([join_task, ended], return_when=asyncio.FIRST_COMPLETED)
        ended.cancel()
        if not join_task.done():
            join_task.cancel()  # The node stopped before it joined.
            reporting.cancel()
            return
        client, store = join_task.result()
        async with asyncio.TaskGroup() as tasks:
            workers = [
                tasks.create_task(work)
                for work in (
                    store.listen(),
                    self._reconcile_loop(app, store),
                    self._wake_periodically(),
                    *(supervise(name, loop) for name, loop in services.items()),
                    supervise("publishing metrics", self._monitor.poll_metrics),
                    supervise("measuring load", self._monitor.poll_processes),
                    supervise("watching new jobs", self._monitor.watch_starts),
                    supervise("pulling jobs", self._queue.run),
                    supervise("freeing space", partial(evict_jobs, self, Path(self._config.state))),
                    supervise("probing providers", self._probes.run),
                    supervise("checking silent providers", self._probes.check_silent),
                    supervise("moving stranded jobs", self.local_jobs.stranded.run),
                    supervise("pruning jobs", self._prune_jobs),
                    supervise("billing", self.billing.run),
                    supervise("retaining job files", self.files.retain),
                    supervise("delivering results", self.files.results.run),
                    supervise("keeping results", self.results.run),
                    supervise("deleting VM checkpoints", self.vms.sweep),
                    self.rewards.register(store),
                    self._run_thermal(store),
                    supervise("checking NATS", partial(self._maintain_stream, store)),
                )
            ]
            try:
                await self._engine.ended.wait()
                self.reconciler.leases.is_draining = True  # Do not reschedule jobs onto this node.
                self.reconciler.leases.is_shutting_down = True
                await self.local_jobs.close()
                for task in workers[1:]:  # `_leave` still needs the first, `store.listen`.
                    task.cancel()
                await within(LEAVE_TIMEOUT_S, self._leave())
            finally:  # A failed worker must also end the others, so that the process restarts.
                reporting.cancel()
                for task in self._store_tasks:
                    task.cancel()
                store.close()
                while not all(task.done() for task in workers):
                    for task in workers:
                        task.cancel()  # The NATS client can swallow a cancellation.
                    await asyncio.wait(workers, timeout=RECONCILE_INTERVAL_S)
        await client.close()

    async def _join(self) -> tuple[Client, ClusterStore]:
        """Connects to NATS and opens the stream, retrying indefinitely."""
        client = self.client = await self._connect()
        self._connection_stats = client.stats
        self.join_progress.client = client
        await self.pinned.start()
        await self.check_health()  # The first heartbeat must not ask for work or accounts in vain.
        self.relay.client = client
        self._queue = QueueWorker(self, WorkQueue(client), self._execute)
        store = self.rows.connect(client)
        for tries in itertools.count(1):
            try:
                await store.open()
                break
            except Exception as error:
                if not self._is_denied:
                    self.nats_warnings.on_open_error(error, tries)
                await asyncio.sleep(1)
        return client, store

    async def _run_thermal(self, store: ClusterStore) -> None:
        """Runs thermal control once this node has joined the cluster."""
        if self._config.heat is None:
            return
        await self.rows.wait_until(lambda: self.reconciler.has_lease(self.now_ms()))
        await self.thermal.run(await store.shared_key())

    async def _connect(self) -> Client:
        while True:
            try:
                return await self._host.connect(
                    self._config.url,
                    self.name,
                    on_denied=self._on_permission_denied,
                    log=self.nats_warnings.on_connection_event,
                )
            except MaxwellError as error:
                self.nats_warnings.on_connect_error(error)
                await asyncio.sleep(1)

    def _on_permission_denied(self, violation: str) -> None:
        """Logs the first NATS permission violation."""
        if not self._is_denied:
            self._is_denied = True
            log(
                f"the NATS user is not authorised to act as node {self.name}: {violation}; set "
                "`--name` to the node name in the user's permissions"
            )

    def _set_drain_deadline(self, deadline: str) -> None:
        """Publishes the time until which a drain leaves running jobs alone; empty for none."""
        reconciler = self.reconciler
        reconciler.metrics = replace(reconciler.metrics, drain_deadline=deadline)
        self.thermal.drain(is_on=reconciler.leases.is_draining and not deadline)
        reconciler.request_heartbeat()

    async def drain(self, *, is_on: bool, deadline: str = "") -> NodeRow:
        """Starts or cancels draining this node, and returns its row once the cluster has it.

        Raises:
            NodeError: MX2007 if a restart would undo the change, MX2030 if peers may not know it.
        """
        reconciler = self.reconciler
        reconciler.leases.is_draining = is_on or reconciler.leases.is_shutting_down
        self._set_drain_deadline(deadline)
        if not is_on or (deadline and not reconciler.leases.is_overheated):
            reconciler.cancel_migrations()
        self.rows.wake()
        change = f"node {self.name} is {'draining' if is_on else 'no longer draining'}"
        try:
            mark_drained(Path(self._config.state), is_on=is_on, deadline=deadline)
        except OSError as error:
            raise NodeError(
                f"{change}, but only until it restarts: failed to store that: {error.strerror}",
                code="MX2007",
                hint="check the node's disk, then repeat the command",
            ) from error

        def is_stored() -> bool:
            row = reconciler.nodes.get(self.name)
            wanted = reconciler.leases.state, reconciler.metrics.drain_deadline
            is_current = row is not None and (row.state, row.drain_deadline) == wanted
            return is_current and reconciler.has_lease(self.now_ms())

        if not await self.rows.wait_until(is_stored, timeout_s=DRAIN_TIMEOUT_S):
            raise NodeError(
                f"{change}, but only locally: the cluster has not stored that yet",
                code="MX2030",
                hint="check that the node can reach NATS with `maxwell node ls`",
            )
        return reconciler.nodes[self.name]

    async def check_health(self) -> None:
        """Reads the engine's status now, so that `Reconciler.health` is up to date."""
        await self._monitor.refresh()

    def has_jobs_of(self, home: str) -> bool:
        """Returns whether the cache has every unsettled job of a home node."""
        return self.is_connected and home in self.reconciler.watch.loaded

    # Reconciliation.

    async def _reconcile_loop(self, app: ASGIApp, store: ClusterStore) -> None:
        await self.rows.wait_until(lambda: self._is_synced)
        subscription: Subscription | None = None
        last_logged = ""
        while True:
            self.rows.wakeup.clear()
            if self.reconciler.leases.has_name_conflict and subscription is not None:
                await subscription.unsubscribe()
                subscription = None
            elif not self.reconciler.leases.has_name_conflict and subscription is None:
                subscription = await self.relay.serve(self.name, app, self.rows.on_notification)
            store.update_watch()
            deadline = self.reconciler.metrics.drain_deadline
            if deadline and deadline < self.clock.utc_text():
                self._set_drain_deadline("")
            planned = self.reconciler.reconcile(self.now_ms())
            self.local_jobs.update_lease(self.reconciler.leases.lease)
            for action in planned:
                self._execute(action)
            status = self._status_message() or last_logged
            if status != last_logged:
                last_logged = status
                log(status)
            await self.rows.wakeup.wait()

    async def _wake_periodically(self) -> None:
        while True:
            await asyncio.sleep(until_tick_s(RECONCILE_INTERVAL_S))
            self.rows.wakeup.set()

    def _status_message(self) -> str:
        """Returns the membership status to log, or an empty string if unknown."""
        if self.reconciler.leases.is_duplicate:
            return (
                f"cannot join the cluster: node name {self.name} is already in use by a copy of "
                "this state directory; start this node with an empty `--state` and another `--name`"
            )
        if self.is_awaiting_lease:
            return (
                f"node {self.name} last ran before a reboot or from a copy of this state "
                "directory; waiting for that lease to expire"
            )
        if self.reconciler.leases.has_name_conflict:
            return (
                f"cannot join the cluster: node name {self.name} is already in use; choose "
                "another name with `--name NAME`, or wait for that node's lease to expire if it "
                "has failed"
            )
        if advice := upgrade_advice(self.reconciler.membership.ring):
            return advice
        if self.reconciler.has_lease(self.now_ms()):
            return f"joined the cluster at {self._public_url} as {self.name}"
        return ""

    @property
    def _is_synced(self) -> bool:
        return self.rows.store is not None and self.rows.store.is_synced

    def _execute(self, action: actions.Action) -> None:
        match action:
            case actions.Start(row):
                self.local_jobs.start(row)
            case actions.Abandon(row):
                self.local_jobs.abandon(row)
            case actions.Stop(name, fence, cause, reason):
                self.local_jobs.stop(fence, messages.Kill(name, reason, cause))
            case actions.MoveVm():
                self.vms.move(action)
            case actions.Renew(name, epoch):
                self.local_jobs.renew(name, epoch)
            case actions.Enqueue():
                spawn(self._store_tasks, self._queue.publish(action))
            case _:
                spawn(self._store_tasks, self.rows.execute(action))

    async def _prune_jobs(self) -> None:
        while True:
            await asyncio.sleep(until_tick_s(PRUNE_INTERVAL_S))
            await self.rows.prune(self.retained_ids, self.pinned.live_names)

    async def _maintain_stream(self, store: ClusterStore) -> None:
        """Periodically upgrades the stream's settings, logging each problem once."""
        interval_s = REPLICA_CHECK_INTERVAL_S if self._host.bundle else STREAM_CHECK_INTERVAL_S
        while True:
            with suppress(TimeoutError, NatsError):
                await self.nats_warnings.check(store, self.client)
            await asyncio.sleep(interval_s)
            if self.reconciler.successor_of("") == self.name:  # It is the first node by name.
                await self.rows.load_nodes()  # An outdated peer may not announce itself.

    async def _leave(self) -> None:
        """Releases jobs and marks this node as `left`, so that peers take over at once."""
        reconciler = self.reconciler
        while self._is_synced:
            for action in reconciler.reconcile(self.now_ms()):
                if isinstance(action, actions.StoreAction) and not isinstance(
                    action, actions.ScanJobs
                ):
                    self._execute(action)
            if not self._store_tasks:
                break
            await asyncio.wait(self._store_tasks)
        if any(attempt.is_active for attempt in reconciler.attempts.values()):
            return
        with suppress(NodeError):  # Already logged.
            if (left := reconciler.leases.leave()) and (revision := await self.rows.write(left)):
                await self.rows.execute(actions.Announce(left.row, revision))


def _instance_id(state: Path, boot_id: str) -> str:
    """Returns `NodeRow.instance`, which differs between two copies of a state directory."""
    found = state.stat()
    place = f"{boot_id} {found.st_dev} {found.st_ino}"
    return hashlib.sha256(place.encode()).hexdigest()[:12]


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
