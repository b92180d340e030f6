"""Sets reward prices and runs a fleet in the foreground, for `maxwell run` and `Hypervisor`."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.config import FleetConfig
from maxwell.engine.core.journal import Journal
from maxwell.engine.drivers.wasm.calibration import energy_model
from maxwell.engine.runner.job_control import handle_suspend
from maxwell.engine.runner.loop import FleetRunner
from maxwell.engine.runner.receipts import enable_receipts
from maxwell.errors import ConfigError
from maxwell.views.report import Report

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping
    from types import FrameType

    from maxwell.engine.core.prepared_workload import Compiling
    from maxwell.engine.drivers.wasm.stdio import GuestStreams
    from maxwell.engine.runner.reward_pricing_trial import TrialProgress
    from maxwell.market.resolver_interface import Resolver
    from maxwell.records.run_metrics import RunRecord
    from maxwell.records.status_snapshot import NodeView


type OnView = Callable[[NodeView], None]
type OnOutput = Callable[[str, str, bytes, int], None]
type OnCompile = Callable[[Compiling], None]
type OnTrial = Callable[[TrialProgress], None]


def run_fleet(
    config: FleetConfig,
    *,
    out: Path | None = None,
    on_view: OnView | None = None,
    on_output: OnOutput | None = None,
    resolvers: Mapping[str, Resolver] | None = None,
    until: Callable[[NodeView], bool] | None = None,
    on_compile: OnCompile | None = None,
    on_measure: Callable[[], None] | None = None,
    on_start: Callable[[], None] | None = None,
    on_trial: OnTrial | None = None,
    streams: GuestStreams | None = None,
    on_progress: Callable[[str], None] | None = None,
    on_warning: Callable[[str, str], None] | None = None,
    on_notice: Callable[[str], None] | None = None,
) -> Report:
    """Runs a fleet and returns its report. SIGINT, SIGTERM and SIGHUP stop it cleanly.

    Args:
        config: a validated configuration. Use `load_fleet` to read one from a file.
        out: an existing run directory; None disables the event log.
        on_view: called once per epoch.
        on_output: called with the process, stream, data and number of bytes dropped before it.
        resolvers: resolvers by reward name that override the configured ones.
        until: called once per epoch; True ends the run as if its duration had expired.
        on_compile: called during startup for each module that is slow to compile.
        on_measure: called from another thread if the one-time calibration takes over a second.
        on_start: called after all validation has passed, before any file is written.
        on_trial: called before each pricing trial.
        streams: the caller's standard streams, for a single-process fleet.
        on_progress: called with each step of building a VM's image or template.
        on_warning: called with the name of a running process and each new warning about it.
        on_notice: called with each line that the user needs, such as a published port's address.

    Raises:
        ConfigError: the fleet or directory is invalid. No process has started.
        GuestError: a module was rejected. No process has started.
        InternalError: an invariant failed.
    """
    _check_config_type(config)
    journal = Journal(out, on_view, on_output, on_compile, on_measure, on_start)
    journal.report_to(on_progress, on_warning, on_notice)
    return execute_fleet(
        config, journal, resolvers=resolvers, until=until, on_trial=on_trial, streams=streams
    )


def _check_config_type(config: object) -> None:
    if not isinstance(config, FleetConfig):
        path = str(config) if isinstance(config, str | Path) else "fleet.toml"
        raise ConfigError(
            f"invalid config for run_fleet: expected a FleetConfig, got {type(config).__name__}",
            code="MX1004",
            hint=f"load the fleet file first: maxwell.run_fleet(maxwell.load_fleet({path!r}))",
        )


def execute_fleet(
    config: FleetConfig,
    journal: Journal,
    *,
    resolvers: Mapping[str, Resolver] | None,
    started: Callable[[FleetRunner], None] | None = None,
    until: Callable[[NodeView], bool] | None = None,
    on_trial: OnTrial | None = None,
    streams: GuestStreams | None = None,
) -> Report:
    """Implements `run_fleet`. `started` is called with the runner before any process starts."""
    config = priced_fleet(
        config,
        resolvers=resolvers,
        on_compile=journal.compiling,
        on_measure=journal.measuring,
        on_trial=on_trial,
    )

    def check_until(view: NodeView) -> None:
        if until is not None and until(view):
            node.end("the run reached its stop condition")

    journal.view_observers.append(check_until)
    enable_receipts(journal, journal.run_directory)
    try:
        node = FleetRunner(config, journal, resolvers=resolvers, streams=streams)
        if started is not None:
            started(node)
        with _stop_on_signals(node), handle_suspend(node.pause, node.resume):
            record = node.run()
    finally:
        journal.close()
    seal = None if journal.receipts is None else journal.receipts.write_summary
    return Report(record, run_dir=journal.run_directory, seal=seal)


def priced_fleet(
    config: FleetConfig,
    *,
    resolvers: Mapping[str, Resolver] | None = None,
    on_compile: OnCompile | None = None,
    on_measure: Callable[[], None] | None = None,
    on_trial: OnTrial | None = None,
) -> FleetConfig:
    """Returns the fleet with its reward prices, escrows and budget resolved to credits.

    `run_fleet` calls this automatically. A fleet without relative prices such as `pays = "2x"` is
    returned unchanged. Trial results are cached per machine.

    Raises:
        ConfigError: MX1021 if a reward cannot be priced by a trial.
        GuestError: a module was rejected.
    """
    if config.is_priced:
        return config
    from tempfile import TemporaryDirectory

    from maxwell.engine.runner.reward_pricing_trial import price_fleet

    def run(
        fleet: FleetConfig,
        trial_resolvers: Mapping[str, Resolver],
        until: Callable[[NodeView], bool],
    ) -> RunRecord:
        journal = Journal(None, None, None, on_compile)
        return execute_fleet(fleet, journal, resolvers=trial_resolvers, until=until).record

    model = energy_model(config.node, cells=config.node.cells, on_measure=on_measure)
    with TemporaryDirectory(prefix="maxwell-trial-") as directory:
        return price_fleet(
            config, model, run, Path(directory), resolvers=resolvers, on_trial=on_trial
        )


@contextmanager
def _stop_on_signals(node: FleetRunner) -> Generator[None]:
    """Installs handlers that stop the run gracefully on SIGINT, SIGTERM and SIGHUP.

    A second SIGINT or SIGTERM skips the wait for model replies, or else aborts immediately. SIGHUP
    is not counted, since it often arrives twice.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    count = 0

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal count
        del frame
        if number != signal.SIGHUP and node.skip_last_replies():
            return
        count += number != signal.SIGHUP
        if count > 1:
            raise KeyboardInterrupt
        node.interrupt()

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:  # respect `nohup` and custom handlers
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, stop) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
