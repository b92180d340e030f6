"""The event loop that runs one fleet to completion.

In wall-clock mode, the per-core workers (cells) run independently and report every 100 ms (one
epoch). In deterministic mode, they wait at a barrier after each epoch while the engine applies
their reports in worker order.
"""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from maxwell.config import check_fleet
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import EPOCH_NS, RunClock
from maxwell.engine.runner.fleet_record import finish_fleet
from maxwell.records.exit_status import CELLS_LOST, ExitStatus, run_timeout
from maxwell.units import NS_PER_S
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config import FleetConfig
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.worker_protocol import EpochReport
    from maxwell.engine.drivers.wasm.stdio import GuestStreams
    from maxwell.market.resolver_interface import Resolver
    from maxwell.records.run_metrics import RunRecord


class FleetRunner:
    """Runs one fleet to completion.

    Args:
        resolvers: custom resolvers by reward name.
        streams: standard streams for a single-process run; None provides no input.

    Raises:
        MaxwellError: the fleet cannot be run. No process has started.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        journal: Journal,
        *,
        resolvers: Mapping[str, Resolver] | None = None,
        streams: GuestStreams | None = None,
    ) -> None:
        check_fleet(fleet)
        self._fleet = fleet
        self._journal = journal
        self._resolvers = resolvers
        self._streams = streams
        self._clock = RunClock(SYSTEM_CLOCK, is_virtual=fleet.node.deterministic)
        self._engine: AuctionEngine | None = None
        self._stop: ExitStatus | None = None
        self._interrupted = False

    # Control of a running fleet.

    def interrupt(self) -> None:
        """Stops the run after the current 100 ms accounting period. All usage is still billed."""
        self._interrupted = True
        self._stop = ExitStatus("killed", "kill_requested", "the run was interrupted")
        if self._streams is not None and self._clock.is_virtual:
            # A deterministic cell would otherwise block on input indefinitely.
            self._streams.close_stdin()

    def skip_last_replies(self) -> bool:
        """Stops waiting for a finished run's model calls; returns whether that ends a wait."""
        calls = self._engine and self._engine.model_calls
        return self._stop is not None and calls is not None and calls.last_replies.skip()

    def end(self, reason: str) -> None:
        """Stops the run after the current 100 ms accounting period, with outcome `deadline`."""
        if self._stop is None:
            self._stop = ExitStatus("deadline", "run_ended", reason)

    def kill(self, name: str, reason: str) -> None:
        """Kills the named process at the end of the current 100 ms accounting period."""
        if self._engine is not None:
            self._engine.placement.kill(name, ExitStatus("killed", "kill_requested", reason))

    def pause(self) -> None:
        """Suspends the worker and prover subprocesses before this process is suspended."""
        self._clock.pause()
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Undoes `pause`. Paused time earns no income and does not count toward limits."""
        self._clock.resume()
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._engine is not None:
            self._engine.send_signal(number)

    # Event loop.

    def run(self) -> RunRecord:
        """Runs the fleet and returns its record.

        Raises:
            MaxwellError: the fleet could not be started, or an invariant failed.
        """
        with ExitStack() as stack:
            engine = self._engine = AuctionEngine(
                stack,
                self._fleet,
                self._journal,
                clock=self._clock,
                resolvers=self._resolvers,
                streams=self._streams,
                is_cancelled=lambda: self._interrupted,
            )
            started_at = datetime.now(UTC).isoformat(timespec="seconds")
            engine.announce()
            if self._clock.is_virtual:
                self._run_virtual(engine)
            else:
                self._run_wall(engine)
            assert self._stop is not None
            engine.stop(self._stop)
            self._warn_of_input(engine)
            return finish_fleet(
                engine,
                started_at=None if self._clock.is_virtual else started_at,
                interrupted=self._interrupted,
            )

    def _run_wall(self, engine: AuctionEngine) -> None:
        clock, cells = self._clock, engine.cell_pool
        next_epoch = clock.start_ns + EPOCH_NS
        engine.placement.on_epoch()
        cells.flush()
        while not self._is_over(engine):
            engine.poll(max(0, next_epoch - time.monotonic_ns()) / NS_PER_S)
            if time.monotonic_ns() >= next_epoch:
                next_epoch += EPOCH_NS * max(1, (time.monotonic_ns() - next_epoch) // EPOCH_NS + 1)
                engine.end_epoch()
            cells.flush()

    def _run_virtual(self, engine: AuctionEngine) -> None:
        engine.placement.on_epoch()
        self._barrier(engine)
        while not self._is_over(engine):
            reports = self._await_reports(engine)
            self._clock.set((engine.epoch + 1) * EPOCH_NS)
            for report in reports:
                engine.handle_report(report)
            engine.poll_subsystems()
            engine.end_epoch()
            if self._is_over(engine):
                break
            self._barrier(engine)

    def _barrier(self, engine: AuctionEngine) -> None:
        if self._streams is not None:
            self._streams.wait_for_drain(is_cancelled=lambda: self._interrupted)
        engine.broadcast({"op": "barrier"})
        engine.cell_pool.flush()

    def _await_reports(self, engine: AuctionEngine) -> list[EpochReport]:
        """Waits for all worker reports of this 100 ms period and returns them in worker order."""
        cells = engine.cell_pool
        reports: dict[int, list[EpochReport]] = {cell.number: [] for cell in cells}
        complete: set[int] = set()
        while waiting := [c for c in cells if c.number not in complete and not c.is_abandoned]:
            cells.wait(0.1)
            cells.flush()
            for cell in waiting:
                for report in cell.take_reports():
                    reports[cell.number].append(report)
                    if not report.more:
                        complete.add(cell.number)
                if not cell.is_open and cell.number not in complete:
                    # A restarted cell's first report counts for this epoch. The next barrier
                    # releases it together with the other cells.
                    engine.handle_cell_crash(cell)
        return [report for number in sorted(reports) for report in reports[number]]

    def _is_over(self, engine: AuctionEngine) -> bool:
        if self._stop is not None:
            return True
        duration = self._fleet.node.duration_ns
        held_ns = 0 if engine.model_calls is None else engine.model_calls.held_time.common_ns
        if duration is not None and self._clock.run_ns - held_ns >= duration:
            self._stop = run_timeout(held_ns)
        elif not engine.processes.current:
            self._stop = ExitStatus("deadline", "run_ended", "all other processes exited")
        elif not engine.cell_pool.has_open:
            self._stop = CELLS_LOST
        return self._stop is not None

    def _warn_of_input(self, engine: AuctionEngine) -> None:
        failure = None if self._streams is None else self._streams.read_failure
        if failure is not None:
            text = f"failed to read all of standard input: {failure.strerror}"
            engine.warn(text)
