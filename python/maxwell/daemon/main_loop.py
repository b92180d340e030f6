"""The daemon's main loop.

One loop owns all state. It waits for cells, the API process, compile results and the end of the
epoch; an idle node runs no epochs. Each iteration commits state before sending messages to cells or
clients.
"""

from __future__ import annotations

import logging
import os
import signal
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config import AccountConfig, FleetConfig
from maxwell.daemon.api_process_supervisor import ApiProcess
from maxwell.daemon.orphans import daemon_marker
from maxwell.daemon.rpc.messages import DEFAULT_ACCOUNT
from maxwell.daemon.sd_notify import SystemdNotifier
from maxwell.daemon.services.compile_queue import CompileQueue
from maxwell.daemon.services.log_router import DaemonJournal
from maxwell.daemon.services.metrics import MetricsCollector, status_line
from maxwell.daemon.services.request_dispatcher import RequestDispatcher
from maxwell.daemon.services.resource_reference_checks import ResourceCatalog
from maxwell.daemon.services.reward_funding import with_node_prefix
from maxwell.daemon.services.tenants import prepare_with_tenant_checks
from maxwell.daemon.startup import open_and_recover
from maxwell.daemon.storage.checkpoints import CHECKPOINTS_DIR
from maxwell.daemon.storage.usage import RETENTION_DAYS
from maxwell.daemon.systemd_unit import START_TIMEOUT_S
from maxwell.engine.auction_engine import AuctionEngine, RecoveredState
from maxwell.engine.core.clock import EPOCH_NS, RunClock
from maxwell.engine.core.process_state import NODE_SHUTDOWN
from maxwell.engine.core.temp_dirs import MARK_VARIABLE
from maxwell.engine.drivers.vm.driver import HOLD_TIMEOUTS_NS
from maxwell.engine.drivers.vm.state_machine import VM_GRACE_NS
from maxwell.engine.drivers.wasm.calibration import energy_model
from maxwell.errors import InternalError, NodeError
from maxwell.units import NS_PER_S
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping
    from pathlib import Path
    from types import FrameType

    from maxwell.api.state_dir import StateDirectory
    from maxwell.config import NodeConfig
    from maxwell.daemon.http.listeners import Listeners
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.records.segments import RetentionPolicy
    from maxwell.util.clock import Clock

PROCESSES_MAX: Final = 10_000
"""Maximum number of concurrent processes."""
OPENING_S: Final = 60
"""A new node's initial balance, in seconds of income, so that it can run jobs immediately."""
DRAIN_TIMEOUT_NS: Final = 7_000_000_000
"""Shutdown timeout for commands: a five-second grace period plus time for cleanup."""
VM_DRAIN_TIMEOUT_NS: Final = HOLD_TIMEOUTS_NS["shutdown"] + VM_GRACE_NS + 2 * NS_PER_S
"""Shutdown timeout with VMs: time for their snapshots, then a grace period for those that fail."""
IDLE_S: Final = 1.0
"""Wake-up interval of an idle node."""
PAUSE_POLL_S: Final = 0.005
"""Wake-up interval while a cell is about to freeze or thaw a job for a client."""
COMMIT_RETRY_S: Final = 0.5
"""Interval between commit retries while the disk is full."""

_log = logging.getLogger(__name__)


class Daemon:
    """The `maxwell up` daemon.

    Args:
        config: node settings. Without a power cap or budget, the cap is the full-load power.
        state: the state directory.
        file_config: the remaining sections of the node's configuration file.
        listeners: the TCP listeners, a loopback port for the web UI, or None for no TCP listener.
        on_ready: called with the web UI's URL once the daemon accepts requests.
        on_measure: called if startup has to wait for calibration.
        usage_days: days of usage history to retain.
        audit_retention: retention policy for events and receipts.
        log_retention: retention policy for the logs of exited processes.
        cluster: cluster settings; see `ApiProcess`.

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
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        if config.scheduler == "kernel":
            from maxwell.engine.kernel.capabilities import withhold_from_children
            from maxwell.engine.kernel.probe import Host, require_support

            # Fail before calibration, and before recovery changes the state directory.
            require_support(Host.current(), config.cells)
            withhold_from_children()
        self._clock = clock
        self._state = state
        self._file_config = file_config
        self._listeners = listeners
        self._on_ready = on_ready
        self._on_measure = on_measure
        self._usage_days = usage_days
        self._audit_retention = audit_retention
        self._log_retention = log_retention
        self._notifier = SystemdNotifier(clock=clock)
        # Also covers units that do not set TimeoutStartSec.
        self._notifier.extend_timeout(START_TIMEOUT_S, "starting")
        model = energy_model(config, cells=config.cells, on_measure=on_measure)
        full_mw = model.idle_power_mw + config.cells * model.core_power_mw
        self._has_default_cap = config.power_mw is None and config.budget_uj is None
        if self._has_default_cap:
            config = msgspec.structs.replace(config, power_mw=full_mw)
        self._cluster = cluster
        if cluster is not None:
            heat = None if file_config is None else file_config.heat
            draws = {"idle_mw": model.idle_power_mw, "full_mw": full_mw}
            self._cluster = {**cluster, **draws, "heat": heat}
        self.config: Final = config
        self._opening_uj = 0
        if config.power_mw is not None:
            self._opening_uj = max(0, config.power_mw - model.idle_power_mw) * 1_000 * OPENING_S
        self._stopping = False
        self._wakeup_read, self._wakeup_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._tried_s = 0.0

    def stop(self) -> None:
        """Requests a graceful shutdown, which settles the charges of all processes."""
        self._stopping = True
        with suppress(OSError):
            os.write(self._wakeup_write, b"!")  # Wake the loop, which may sleep for a second.

    def run(self, base: Path) -> None:
        """Serves until stopped. Relative configuration paths resolve against `base`.

        Raises:
            MaxwellError: startup failed, the database is unwritable, or an invariant was violated.
        """
        fleet = self._fleet(base)
        with ExitStack() as stack:
            startup = open_and_recover(
                stack,
                self._state,
                self._clock,
                opening_uj=self._opening_uj,
                budget_uj=self.config.budget_uj or 0,
                sponsors=fleet.sponsors,
                usage_days=self._usage_days,
                retention=self._audit_retention,
            )
            stack.enter_context(_orphan_marker(self._state.path))
            boot_record, persistent, audit_log = (
                startup.recovered.boot_record,
                startup.persistent,
                startup.audit_log,
            )
            api_process = ApiProcess(self._state, self._listeners, self._cluster, self._clock)
            stack.callback(api_process.close)
            journal = DaemonJournal(
                self._state.logs,
                api_process.channel,
                self._clock,
                on_measure=self._on_measure,
                records=audit_log,
                retention=self._log_retention,
            )
            clock = RunClock(self._clock)
            recovered = RecoveredState(
                startup.recovered.ledger,
                startup.meters.path(boot_record.boot),
                boot_record.last_pid,
                self._state.path / CHECKPOINTS_DIR,
            )
            engine = AuctionEngine(
                stack, fleet, journal, clock=clock, processes_max=PROCESSES_MAX, recovered=recovered
            )
            engine.economy.has_default_cap = self._has_default_cap
            persistent.track(engine.processes, engine.economy)
            prepare = partial(prepare_with_tenant_checks, self.config, engine.prepare)
            compile_queue = stack.enter_context(CompileQueue(engine.compiled_folder, prepare))
            metrics = MetricsCollector(engine, startup.usage, startup.store)
            dispatcher = RequestDispatcher(
                engine,
                journal,
                compile_queue,
                api_process.channel,
                state=self._state.path,
                persistent=persistent,
                metrics=metrics,
                catalog=ResourceCatalog(fleet),
            )
            for source in (self._wakeup_read, api_process.channel.fileno(), compile_queue.fileno()):
                engine.cell_pool.watch(source)
            engine.announce()
            for text in startup.recovered.warnings:
                engine.warn(text)
            if self._cluster is None:
                dispatcher.ledgers.warn_if_replicated()
            else:
                dispatcher.ledgers.join()
                dispatcher.rewards.enable_forwarding()
                if engine.model_calls is not None and (name := self._cluster.get("name")):
                    engine.model_calls.tracing.node = str(name)
            dispatcher.resume(startup.recovered.waiting, startup.recovered.previous_pids)
            engine.commit = lambda: self._commit(persistent, dispatcher, force=True)
            with _signals(self.stop):
                self._on_ready(api_process.announce_ready())
                self._notifier.ready()
                self._serve(engine, dispatcher, api_process, persistent)
                self._notifier.stopping("settling accounts")
            if dispatcher.storage_error is not None:
                # Settlement cannot be committed; the next boot recovers it from the meters.
                raise dispatcher.storage_error
            engine.stop(NODE_SHUTDOWN)
            dispatcher.close()
            audit_log.stop()
            persistent.commit_if_due(force=True)
            dispatcher.ledgers.close()
            api_process.channel.release()
            persistent.fence.sync(force=True)
            startup.meters.close()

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

    def _serve(
        self,
        engine: AuctionEngine,
        dispatcher: RequestDispatcher,
        api_process: ApiProcess,
        persistent: PersistentState,
    ) -> None:
        clock, cells = engine.clock, engine.cell_pool
        next_epoch = clock.start_ns + EPOCH_NS
        drain_deadline_ns = 0
        while not self._is_drained(engine, drain_deadline_ns):
            if self._stopping and not drain_deadline_ns:
                with suppress(BlockingIOError):
                    os.read(self._wakeup_read, 4_096)
                if dispatcher.batches.quiesce():
                    cells.unwatch(self._wakeup_read)
                    has_vms = any(entry.vm for entry in engine.processes)
                    timeout_ns = VM_DRAIN_TIMEOUT_NS if has_vms else DRAIN_TIMEOUT_NS
                    drain_deadline_ns = self._clock.monotonic_ns() + timeout_ns
                    dispatcher.drain()
            now = self._clock.monotonic_ns()
            is_idle = dispatcher.is_idle
            wait_s = IDLE_S if is_idle else max(0, next_epoch - now) / NS_PER_S
            if engine.pauses.needs_poll:
                wait_s = min(wait_s, PAUSE_POLL_S)
            engine.poll(0 if dispatcher.batches.needs_poll else min(wait_s, IDLE_S))
            if not cells.has_open:
                raise InternalError("all worker processes have failed")
            dispatcher.poll()
            now = self._clock.monotonic_ns()
            is_epoch_over = now >= next_epoch and not (is_idle and dispatcher.is_idle)
            if is_epoch_over:
                next_epoch = now - (now - next_epoch) % EPOCH_NS + EPOCH_NS
                engine.end_epoch()
                dispatcher.epoch()
            dispatcher.ledgers.poll()
            if self._commit(persistent, dispatcher):
                cells.flush()
                # Waking the API process for each event of a batch would slow down short jobs.
                if api_process.channel.has_urgent or is_epoch_over or dispatcher.is_idle:
                    api_process.channel.release()
            api_process.flush()
            api_process.sweep_uploads(dispatcher.processes)
            self._notifier.heartbeat(lambda: status_line(engine, dispatcher.storage_error))
            if api_process.needs_restart:
                cells.unwatch(api_process.channel.fileno())
                api_process.restart()
                dispatcher.on_api_restart()
                cells.watch(api_process.channel.fileno())

    def _is_drained(self, engine: AuctionEngine, drain_deadline_ns: int) -> bool:
        """Returns whether all commands have exited during shutdown, or the wait timed out."""
        if not drain_deadline_ns or self._clock.monotonic_ns() > drain_deadline_ns:
            return drain_deadline_ns > 0
        return not any(
            e.capabilities.graceful_stop and e.placed for e in engine.processes.current.values()
        )

    def _commit(
        self, persistent: PersistentState, dispatcher: RequestDispatcher, *, force: bool = False
    ) -> bool:
        """Commits pending state and returns whether queued messages may be sent.

        Raises:
            NodeError: MX2008 on a fatal disk error; the next boot recovers from the last commit.
        """
        if (
            dispatcher.storage_error is not None
            and self._clock.monotonic_s() - self._tried_s < COMMIT_RETRY_S
        ):
            return False
        try:
            persistent.commit_if_due(force=force)
        except NodeError as error:
            if error.code != "MX2007":
                raise
            if dispatcher.storage_error is None:
                _log.warning(
                    "%s; rejecting new work until writes succeed (no data is lost)", error.message
                )
            dispatcher.on_commit_failed(error)
            self._tried_s = self._clock.monotonic_s()
            return False
        if dispatcher.storage_error is not None:
            _log.warning("the state database is writable again; accepting new work")
        dispatcher.on_committed()
        return True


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
def _signals(stop: Callable[[], None]) -> Generator[None]:
    """Calls `stop` on SIGINT, SIGTERM or SIGHUP. A second SIGINT aborts immediately."""
    count = 0

    def on_signal(number: int, frame: FrameType | None) -> None:
        nonlocal count
        del frame
        count += number == signal.SIGINT
        if count > 1:
            raise KeyboardInterrupt
        stop()

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, on_signal) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
