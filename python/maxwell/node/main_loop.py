"""Boots the daemon, and runs its event loop until a signal stops it."""

from __future__ import annotations

import gc
import os
import signal
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config import AccountConfig, FleetConfig
from maxwell.engine.auction_engine import AuctionEngine, RecoveredState
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.result_queue import ResultQueue
from maxwell.engine.core.temp_dirs import MARK_VARIABLE
from maxwell.market.rent import rent_per_second
from maxwell.node.event_loop import DaemonLoop
from maxwell.node.host import DaemonHost
from maxwell.node.orphans import daemon_marker
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.sd_notify import SystemdNotifier
from maxwell.node.services.compile_queue import CompileQueue
from maxwell.node.services.log_router import DaemonJournal
from maxwell.node.services.metrics import MetricsCollector, status_line
from maxwell.node.services.node_lifecycle import NodeLifecycle
from maxwell.node.services.node_services import NodeServices
from maxwell.node.services.resource_reference_checks import ResourceCatalog
from maxwell.node.services.reward_funding import with_node_prefix
from maxwell.node.services.tenants import prepare_with_tenant_checks
from maxwell.node.startup import open_and_recover
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR
from maxwell.node.storage.deleted_state import restore_database
from maxwell.node.storage.usage import RETENTION_DAYS
from maxwell.node.systemd_unit import START_TIMEOUT_S
from maxwell.records.api.auth_token import ReloadingToken, load_or_create_token
from maxwell.records.exit_causes import Cancellation
from maxwell.util.user_file_io import is_same_file

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping
    from pathlib import Path
    from types import FrameType

    from maxwell.config import NodeConfig
    from maxwell.node.http.listeners import Listeners
    from maxwell.records.api.state_dir import StateDirectory
    from maxwell.records.segments import RetentionPolicy

PROCESSES_MAX: Final = 10_000
OPENING_S: Final = 60
"""A new node's initial balance, in seconds of income, so that it can run jobs immediately."""

_COLLECTION_THRESHOLD: Final = 10_000
"""With Python's default of 700 new objects, collections take 4 % of the time of short jobs."""


class Daemon:
    """The `maxwell up` daemon.

    Args:
        config: node settings. Without a power cap or budget, the cap is the full-load power, and
            the income also covers the rent of a full machine.
        file_config: the remaining sections of the node's configuration file.
        listeners: the TCP listeners, a loopback port for the web UI, or None for no TCP listener.
        on_ready: called with the web UI's URL once the daemon accepts requests.
        on_measure: called if startup has to wait for calibration.
        usage_days: days of usage history to retain.
        audit_retention: retention policy for events and receipts.
        log_retention: retention policy for the logs of exited processes.
        cluster: cluster settings; see `ApiProcess`.
        cancels_batches: whether to end the previous boot's work without starting any job, and
            this boot's at shutdown. It marks the private node of a `maxwell run`.
        host: the machine; by default, this one.

    Raises:
        MaxwellError: the node cannot be set up.
    """

    def __init__(
        self,
        config: NodeConfig,
        state: StateDirectory,
        *,
        file_config: FleetConfig | None = None,
        listeners: Listeners | int | None = None,
        on_ready: Callable[[str | None], None] = lambda url: None,
        on_measure: Callable[[], None] | None = None,
        usage_days: int = RETENTION_DAYS,
        audit_retention: RetentionPolicy | None = None,
        log_retention: RetentionPolicy | None = None,
        cluster: Mapping[str, object] | None = None,
        cancels_batches: bool = False,
        host: DaemonHost | None = None,
    ) -> None:
        if config.scheduler == "kernel":
            from maxwell.engine.kernel.capabilities import withhold_from_children
            from maxwell.engine.kernel.probe import Host, require_support

            # Fail before calibration, and before recovery changes the state directory.
            require_support(Host.current(), config.cells)
            withhold_from_children()
        self._host = host = host or DaemonHost()
        self._state = state
        self._cancels_batches = cancels_batches
        self._file_config = file_config
        self._listeners = listeners
        self._on_ready = on_ready
        self._on_measure = on_measure
        self._usage_days = usage_days
        self._audit_retention = audit_retention
        self._log_retention = log_retention
        self._notifier = SystemdNotifier(clock=host.clock)
        # Also covers units that do not set TimeoutStartSec.
        self._notifier.extend_timeout(START_TIMEOUT_S, "starting")
        model = host.jobs.energy_model(config, on_measure)
        full_mw = model.idle_power_mw + config.cells * model.core_power_mw
        self._rent_mw = 0  # Extra income that pays the rent, under the default cap only.
        if config.power_mw is None and config.budget_uj is None:
            config = msgspec.structs.replace(config, power_mw=full_mw)
            # Rounded up. A credit per millisecond is a milliwatt.
            self._rent_mw = -(-rent_per_second(host.memory_bytes(), PROCESSES_MAX) // 1_000)
        self._cluster = cluster
        if cluster is not None:
            heat = None if file_config is None else file_config.heat
            draws = {"idle_mw": model.idle_power_mw, "full_mw": full_mw}
            self._cluster = {**cluster, **draws, "heat": heat}
        self.config: Final = config
        self._opening_uj = 0
        if config.power_mw is not None:
            income_mw = max(0, config.power_mw - model.idle_power_mw) + self._rent_mw
            self._opening_uj = income_mw * 1_000 * OPENING_S
        self._stopping = False
        self._wakeup: ResultQueue[None] | None = None

    def stop(self) -> None:
        """Requests a graceful shutdown, which settles the charges of all processes."""
        self._stopping = True
        if self._wakeup is not None:
            self._wakeup.put(None)  # Wake the loop, which may sleep for a second.

    def run(self, base: Path) -> None:
        """Serves until stopped. Relative configuration paths resolve against `base`.

        Raises:
            MaxwellError: startup failed, the database is unwritable, or an invariant was violated.
        """
        with _orphan_marker(self._state.path), ExitStack() as stack:
            wakeup = self._wakeup = stack.enter_context(closing(ResultQueue[None]()))
            loop = self.boot(stack, base)
            database = self._state.database.stat()
            gc.set_threshold(_COLLECTION_THRESHOLD)
            stack.push(partial(_leave_replies_to_workers, loop))
            loop.engine.cell_pool.watch(wakeup.fileno())
            drain = loop.drain_without_batches if self._cancels_batches else loop.drain
            with _signals(self.stop, loop, is_private=self._cancels_batches):
                self._on_ready(loop.api_process.announce_ready())
                self._notifier.ready()
                while not loop.is_drained:
                    if self._state.is_of_run and not is_same_file(self._state.database, database):
                        self._stopping = True  # Its database is gone, so no result could be kept.
                    if self._stopping:
                        wakeup.take()
                        drain()
                        if loop.last_replies is not None:
                            self._notifier.extend_timeout(60, "waiting for model replies")
                    loop.step(loop.wait_s())
                    self._notifier.heartbeat(
                        lambda: status_line(loop.engine, loop.services.storage.problem)
                    )
                self._notifier.stopping("settling accounts")
            loop.shut_down()

    def boot(self, stack: ExitStack, base: Path) -> DaemonLoop:
        """Recovers the previous boot and assembles the node; `stack` receives its cleanup."""
        fleet, host = self._fleet(base), self._host
        startup = open_and_recover(
            stack,
            self._state,
            host,
            opening_uj=self._opening_uj,
            budget_uj=self.config.budget_uj or 0,
            sponsors=fleet.sponsors,
            usage_days=self._usage_days,
            retention=self._audit_retention,
        )
        if self._state.is_of_run:
            stack.callback(restore_database, startup.store, self._state.database.resolve())
        boot_record, persistent = startup.recovered.boot_record, startup.persistent
        api_process = host.start_api(self._state, self._listeners, self._cluster)
        stack.callback(api_process.close)
        journal = DaemonJournal(
            self._state.logs,
            api_process.channel,
            persistent,
            on_measure=self._on_measure,
            records=startup.audit_log,
            retention=self._log_retention,
        )
        if self._state.is_of_run:
            journal.batch_run = self._state.path.resolve().parent
        recovered = RecoveredState(
            startup.recovered.ledger,
            startup.meters.path(boot_record.boot),
            boot_record.last_pid,
            self._state.path / CHECKPOINTS_DIR,
        )
        engine = AuctionEngine(
            stack,
            fleet,
            journal,
            clock=RunClock(host.clock),
            runtime=host.jobs,
            processes_max=PROCESSES_MAX,
            recovered=recovered,
        )
        if self._rent_mw:
            engine.economy.use_default_cap(self._rent_mw)
        if not isinstance(self._listeners, int | None) and (url := self._listeners.e2b_job_url):
            from maxwell.node.e2b.job_variables import with_sandbox_access

            path = self._state.token
            token = ReloadingToken(load_or_create_token(path), path)
            engine.extend_launch = partial(
                with_sandbox_access, url, token, is_private=self._cancels_batches
            )
        persistent.track(engine.processes, engine.economy)
        prepare = partial(prepare_with_tenant_checks, self.config, engine.prepare)
        compile_queue = stack.enter_context(
            CompileQueue(engine.compiled_folder, prepare, host.compile_threads())
        )
        metrics = MetricsCollector(engine, startup.usage, startup.store)
        services = NodeServices(
            engine,
            journal,
            compile_queue,
            api_process.channel,
            state=self._state.path,
            persistent=persistent,
            metrics=metrics,
            catalog=ResourceCatalog(fleet),
            host=host,
        )
        stack.callback(services.exited.close)
        for source in (api_process.channel.fileno(), compile_queue.fileno()):
            engine.cell_pool.watch(source)
        engine.announce()
        for text in startup.recovered.warnings:
            engine.warn(text)
        if self._cluster is None:
            services.ledgers.warn_if_replicated()
        else:
            services.ledgers.join()
            services.checkpoints.is_member = True
            services.events.is_in_cluster = True
            services.rewards.enable_forwarding()
            if engine.model_calls is not None and (name := self._cluster.get("name")):
                engine.model_calls.tracing.node = str(name)
        if self._cancels_batches:
            for template in services.batches.queries.templates:
                cancellation = Cancellation("killed", "the run was interrupted", "node_lost")
                services.batches.control.cancel(template.config.name, cancellation)
            configs = (row.config for row in startup.recovered.waiting.values())
            services.leftovers.withhold(configs, services.batches.queries.is_active)
        lifecycle = NodeLifecycle(engine, journal, api_process.channel, services)
        lifecycle.resume(startup.recovered)
        startup.power_failures.begin()
        return DaemonLoop(engine, services, lifecycle, api_process, startup)

    def _fleet(self, base: Path) -> FleetConfig:
        """Returns the engine's initial configuration, with the default account."""
        has_income = self.config.power_mw is not None
        account = AccountConfig(
            name=DEFAULT_ACCOUNT, funds_uj=0, income_share_ppm=1_000_000 if has_income else 0
        )
        fleet = self._file_config or FleetConfig(
            node=self.config, accounts=(), processes=(), base_dir=base
        )
        return with_node_prefix(
            msgspec.structs.replace(fleet, node=self.config, accounts=(account,))
        )


def _leave_replies_to_workers(
    loop: DaemonLoop, error_type: type[BaseException] | None, *_: object
) -> None:
    """After an error, which ends all commits, lets gateway workers finish as after a crash."""
    if error_type is not None and (calls := loop.engine.model_calls) is not None:
        calls.gateway_process.workers.abandon()


@contextmanager
def _orphan_marker(state: Path) -> Generator[None]:
    """Sets the environment marker that identifies this daemon's descendants."""
    before = os.environ.get(MARK_VARIABLE)
    os.environ[MARK_VARIABLE] = daemon_marker(state)
    try:
        yield
    finally:
        del os.environ[MARK_VARIABLE]
        if before is not None:
            os.environ[MARK_VARIABLE] = before


@contextmanager
def _signals(stop: Callable[[], None], loop: DaemonLoop, *, is_private: bool) -> Generator[None]:
    """Calls `stop` on SIGINT, SIGTERM or SIGHUP.

    A further SIGINT skips the wait for model replies, or else aborts immediately. For the private
    node of a run, which has no terminal, any SIGINT skips that wait.
    """
    count = 0

    def on_signal(number: int, frame: FrameType | None) -> None:
        nonlocal count
        del frame
        if is_private and number == signal.SIGINT:
            loop.skips_replies = True
        if number == signal.SIGINT and (replies := loop.last_replies) and replies.skip():
            return
        count += number == signal.SIGINT
        if count > 1:
            raise KeyboardInterrupt
        stop()

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, on_signal) for number in numbers}
    if is_private:  # The death of its parent must not cut the last commit short.
        before[signal.SIGTERM] = signal.SIG_IGN
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
