"""The daemon's main loop.

One loop owns all state. It waits for cells, the API process, compile results and the end of the
epoch; an idle node runs no epochs. Each iteration commits state before sending messages to cells or
clients.
"""

from __future__ import annotations

import logging
import os
import resource
import signal
import time
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config import AccountConfig, FleetConfig
from maxwell.errors import InternalError, NodeError
from maxwell.node.calibration import energy_model
from maxwell.node.clock import NS, RunClock
from maxwell.node.engine import EPOCH_NS, Engine, Past
from maxwell.node.place import MARK_VARIABLE
from maxwell.serve.admitting import Admitting
from maxwell.serve.beginning import begin_life
from maxwell.serve.child import HttpChild
from maxwell.serve.desk import Desk
from maxwell.serve.gauges import Gauges, status_of
from maxwell.serve.leftovers import mark_of
from maxwell.serve.named import Named
from maxwell.serve.notify import Manager
from maxwell.serve.patrons import own_rewards
from maxwell.serve.told import Told
from maxwell.serve.usage import KEPT_DAYS
from maxwell.serve.verbs import DEFAULT_ACCOUNT, STOPPED

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping
    from pathlib import Path
    from types import FrameType

    from maxwell.config import NodeConfig
    from maxwell.records.segments import Keep
    from maxwell.serve.books import Books
    from maxwell.serve.doors import Doors
    from maxwell.serve.state import StateFolder

PLACES: Final = 10_000
"""Maximum number of concurrent processes."""
OPENING_S: Final = 60
"""Seconds of income in the opening balance, so that a new node can run jobs immediately."""
DRAIN_NS: Final = 7_000_000_000
"""Shutdown timeout for commands: a five-second grace period plus time for cleanup."""
IDLE_S: Final = 1.0
"""Wake-up interval of an idle node."""
AGAIN_S: Final = 0.5
"""Interval between commit retries while the disk is full."""

_log = logging.getLogger(__name__)


class Server:
    """The `maxwell up` daemon.

    Args:
        config: node settings. Without a power cap or budget, the cap is the full-load power.
        state: the state directory.
        given: the remaining sections of the node's configuration file.
        doors: the TCP listeners, a loopback port for the web UI, or None for no TCP listener.
        on_ready: called with the web UI's URL once the daemon accepts requests.
        on_measure: called if startup has to wait for calibration.
        usage_days: days of usage history to retain.
        records_kept: retention policy for events and receipts.
        logs_kept: retention policy for the logs of exited processes.
        cluster: cluster settings; see `HttpChild`.

    Raises:
        MaxwellError: the node cannot be set up.
    """

    def __init__(
        self,
        config: NodeConfig,
        state: StateFolder,
        *,
        given: FleetConfig | None = None,
        doors: Doors | int | None = None,
        on_ready: Callable[[str | None], None] = lambda url: None,
        on_measure: Callable[[], None] | None = None,
        usage_days: int = KEPT_DAYS,
        records_kept: Keep | None = None,
        logs_kept: Keep | None = None,
        cluster: Mapping[str, object] | None = None,
    ) -> None:
        self._state = state
        self._given = given
        self._doors = doors
        self._on_ready = on_ready
        self._on_measure = on_measure
        self._usage_days = usage_days
        self._records_kept = records_kept
        self._logs_kept = logs_kept
        self._manager = Manager()
        model = energy_model(config, cells=config.cells, on_measure=on_measure)
        full_mw = model.idle_power_mw + config.cells * model.core_power_mw
        if config.power_mw is None and config.budget_uj is None:
            config = msgspec.structs.replace(config, power_mw=full_mw)
        self._cluster = cluster
        if cluster is not None:
            heat = None if given is None else given.heat
            draws = {"idle_mw": model.idle_power_mw, "full_mw": full_mw}
            self._cluster = {**cluster, **draws, "heat": heat}
        self.config: Final = config
        self._opening_uj = 0
        if config.power_mw is not None:
            self._opening_uj = max(0, config.power_mw - model.idle_power_mw) * 1_000 * OPENING_S
        self._stopping = False
        self._bell, self._rope = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._tried_s = 0.0

    def stop(self) -> None:
        """Requests a graceful shutdown, which settles all leases."""
        self._stopping = True
        with suppress(OSError):
            os.write(self._rope, b"!")  # Wake the loop, which may sleep for a second.

    def run(self, base: Path) -> None:
        """Serves until stopped. Relative configuration paths resolve against `base`.

        Raises:
            MaxwellError: startup failed, the database is unwritable, or an invariant was violated.
        """
        fleet = self._fleet(base)
        with ExitStack() as stack:
            begun = begin_life(
                stack,
                self._state,
                opening_uj=self._opening_uj,
                budget_uj=self.config.budget_uj or 0,
                sponsors=fleet.sponsors,
                usage_days=self._usage_days,
                keep=self._records_kept,
            )
            stack.enter_context(_marked(self._state.path))
            life, books, recorder = begun.recovered.life, begun.books, begun.recorder
            child = HttpChild(self._state, self._doors, self._cluster)
            stack.callback(child.close)
            told = Told(
                self._state.logs,
                child.link,
                on_measure=self._on_measure,
                records=recorder,
                keep=self._logs_kept,
            )
            clock = RunClock(is_virtual=False)
            past = Past(begun.recovered.ledger, begun.meters.path(life.boot), life.last_pid)
            engine = Engine(stack, fleet, told, clock=clock, places=PLACES, past=past)
            books.open(engine.living, engine.economy)
            admitting = stack.enter_context(
                Admitting(engine.compiled_folder, engine.config.metering)
            )
            gauges = Gauges(engine, begun.usage, begun.store)
            desk = Desk(
                engine,
                told,
                admitting,
                child.link,
                state=self._state.path,
                books=books,
                gauges=gauges,
                named=Named(fleet),
            )
            for source in (self._bell, child.link.fileno(), admitting.fileno()):
                engine.crew.watch(source)
            engine.announce()
            for text in begun.recovered.warnings:
                engine.warn(text)
            desk.resume(begun.recovered.waiting, begun.recovered.successors)
            # Each command and each attached process needs several file descriptors.
            _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
            engine.secure = lambda: self._keep(books, desk, at_once=True)
            with _signals(self.stop):
                self._on_ready(child.begin())
                self._manager.ready()
                self._serve(engine, desk, child, books)
                self._manager.stopping("settles all accounts")
            if desk.trouble is not None:
                # Settlement cannot be committed; the next boot recovers it from the meters.
                raise desk.trouble
            engine.stop("killed", STOPPED)
            desk.close()
            recorder.stop()
            books.keep(at_once=True)
            child.link.release()
            books.fence.follow(at_once=True)
            begun.meters.close()

    def _fleet(self, base: Path) -> FleetConfig:
        """Returns the engine's initial configuration, with the default account."""
        has_income = self.config.power_mw is not None
        account = AccountConfig(
            name=DEFAULT_ACCOUNT, funds_uj=0, income_share_ppm=1_000_000 if has_income else 0
        )
        fleet = self._given or FleetConfig(
            node=self.config, accounts=(), processes=(), base_dir=base
        )
        return own_rewards(msgspec.structs.replace(fleet, node=self.config, accounts=(account,)))

    def _serve(self, engine: Engine, desk: Desk, child: HttpChild, books: Books) -> None:
        clock, crew = engine.clock, engine.crew
        next_epoch = clock.start_ns + EPOCH_NS
        drained_ns = 0
        while not self._is_over(engine, drained_ns):
            if self._stopping and not drained_ns:
                crew.unwatch(self._bell)
                drained_ns = time.monotonic_ns() + DRAIN_NS
                desk.drain()
            now = time.monotonic_ns()
            is_idle = desk.is_idle
            wait_s = IDLE_S if is_idle else max(0, next_epoch - now) / NS
            crew.wait(min(wait_s, IDLE_S))
            clock.read()
            for cell in crew:
                for report in cell.take_reports():
                    engine.take(report)
                if not (cell.is_open or cell.given_up):
                    engine.lose(cell)
                    if not crew.open:
                        raise InternalError("no cell is left")
            engine.turn()
            desk.turn()
            now = time.monotonic_ns()
            if now >= next_epoch and not (is_idle and desk.is_idle):
                next_epoch = now - (now - next_epoch) % EPOCH_NS + EPOCH_NS
                engine.end_epoch()
                desk.epoch()
            if self._keep(books, desk):
                crew.flush()
                child.link.release()
            child.flush()
            child.keep(desk.processes)
            self._manager.beat(lambda: status_of(engine, desk.trouble))
            if child.is_lost:
                crew.unwatch(child.link.fileno())
                child.revive()
                desk.hang_up()
                crew.watch(child.link.fileno())

    def _is_over(self, engine: Engine, drained_ns: int) -> bool:
        """Returns whether shutdown has drained all commands or timed out."""
        if not drained_ns or time.monotonic_ns() > drained_ns:
            return drained_ns > 0
        return not any(e.config.command and e.placed for e in engine.living.current.values())

    def _keep(self, books: Books, desk: Desk, *, at_once: bool = False) -> bool:
        """Commits pending state and returns whether queued messages may be sent.

        Raises:
            NodeError: MX2008 on a fatal disk error; the next boot recovers from the last commit.
        """
        if desk.trouble is not None and time.monotonic() - self._tried_s < AGAIN_S:
            return False
        try:
            books.keep(at_once=at_once)
        except NodeError as error:
            if error.code != "MX2007":
                raise
            if desk.trouble is None:
                _log.warning("%s; nobody loses anything, and no work is taken", error.message)
            desk.suffer(error)
            self._tried_s = time.monotonic()
            return False
        if desk.trouble is not None:
            _log.warning("the node's books are written again, and it takes work")
        desk.recover()
        return True


@contextmanager
def _marked(state: Path) -> Generator[None]:
    """Sets the environment marker that identifies this daemon's descendants."""
    before = os.environ.get(MARK_VARIABLE)
    os.environ[MARK_VARIABLE] = mark_of(state)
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

    def heard(number: int, frame: FrameType | None) -> None:
        nonlocal count
        del frame
        count += number == signal.SIGINT
        if count > 1:
            raise KeyboardInterrupt
        stop()

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, heard) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
