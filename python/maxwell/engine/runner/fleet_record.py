"""Builds the fleet-only parts of a run record: per-worker statistics and metering overhead."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.process_reports import process_record
from maxwell.engine.drivers.wasm.calibration import lower_cached_idle
from maxwell.engine.drivers.wasm.metering_overhead_estimate import Program, metering_overhead
from maxwell.engine.runner.run_record import finish_run
from maxwell.records.run_metrics import CellRecord, RunRecord

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.process_state import ProcessEntry


def finish_fleet(engine: AuctionEngine, *, started_at: str | None, interrupted: bool) -> RunRecord:
    """Closes a fleet run's files and returns its record; see `finish_run`."""
    entries = engine.processes.by_name.values()
    names = {pid: entry.name for pid, entry in engine.processes.known.items()}
    # Deterministic runs measure no real time, and timed guests are not instrumented.
    has_overhead = not engine.clock.is_virtual and engine.config.metering != "timed"
    record = finish_run(
        engine,
        tuple(_cell_record(cell) for cell in engine.cell_pool),
        started_at=started_at,
        interrupted=interrupted,
        warnings=(engine.economy.dropped_results_warning(names), *_process_warnings(entries)),
        metering_overhead=lambda: _metering_overhead(entries) if has_overhead else 0.0,
    )
    if engine.energy.idle_power_mw < engine.model.idle_power_mw:
        lower_cached_idle(engine.energy.idle_power_mw)
    return record


def _process_warnings(entries: Iterable[ProcessEntry]) -> list[str]:
    warned = [(entry.name, entry.warnings) for entry in entries if entry.warnings]
    if not warned:
        return []
    from maxwell.engine.drivers.model_calls.warnings import fleet_wide

    return fleet_wide(warned)


def _metering_overhead(entries: Iterable[ProcessEntry]) -> float:
    """Returns the metering overhead ratio of the processes' modules."""
    worked_ns: dict[str, int] = {}
    distinct: dict[str, ProcessEntry] = {}
    for entry in entries:
        digest = entry.admitted.digest
        worked_ns[digest] = worked_ns.get(digest, 0) + process_record(entry).cpu_ns
        distinct[digest] = entry
    return metering_overhead(
        Program(
            digest=digest,
            path=entry.admitted.path,
            args=(entry.name, *entry.config.args),
            cpu_ns=worked_ns[digest],
        )
        for digest, entry in distinct.items()
    )


def _cell_record(cell: Cell) -> CellRecord:
    totals = cell.totals()
    digest = cell.last_report.digest if cell.last_report else 0
    return CellRecord(
        cell=cell.number,
        cpu_ns=totals.cpu_ns,
        slice_ns=totals.slice_ns,
        overhead_ns=totals.overhead_ns,
        idle_ns=totals.idle_ns,
        slices=totals.slices,
        decisions_digest=f"{digest:016x}",
        restarts=cell.restarts,
    )
