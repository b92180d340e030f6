"""The record of a run that has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.drivers.wasm.calibration import keep_idle
from maxwell.engine.drivers.wasm.overhead import Program, metering_overhead
from maxwell.records.run import REPORT_SCHEMA, CellRecord, RunRecord
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config import NodeConfig
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.process import ProcessEntry
    from maxwell.engine.engine import Engine


def record_of(
    engine: Engine, config: NodeConfig, *, started_at: str | None, interrupted: bool
) -> RunRecord:
    """Closes the run's files and returns its record. The engine must be stopped.

    `started_at` is an ISO 8601 UTC timestamp, or None in deterministic mode.
    """
    energy, journal, clock = engine.energy, engine.journal, engine.clock
    reading = energy.read()
    if energy.idle_power_mw < engine.model.idle_power_mw:
        keep_idle(energy.idle_power_mw)
    split = energy.split(reading, engine.processes.processes_uj)
    credits = engine.economy.totals({})
    entries = engine.processes.by_name.values()
    processes = tuple(entry.record() for entry in entries)
    uncollected = sum(process.uncollected_uj for process in processes)
    conserved = (
        credits.conserved
        and split.processes == credits.burned + uncollected
        and split.metered == split.processes + split.idle + split.system + split.unattributed
        and all(entry.calls is None or entry.calls.is_conserved for entry in entries)
    )
    names = {pid: entry.name for pid, entry in engine.processes.known.items()}
    for warning in (
        energy.warning(split, provenance=reading.provenance),
        engine.economy.unjudged_warning(names),
        *_process_warnings(entries),
    ):
        if warning is not None:
            engine.warn(warning)
    cells = tuple(_cell_record(cell) for cell in engine.cell_pool)
    cpu_ns = sum(cell.cpu_ns for cell in cells)
    slice_ns = sum(cell.slice_ns for cell in cells)
    burned = sum(p.energy_uj - p.uncollected_uj for p in processes)
    premium = sum(process.premium_credits for process in processes)
    journal.finish(
        clock.elapsed_ns,
        credits=credits,
        income=engine.economy.ledger.income_paid(),
        energy=split,
        uncollected_uj=uncollected,
        reading=reading,
        conserved=conserved,
        interrupted=interrupted,
    )
    return RunRecord(
        schema=REPORT_SCHEMA,
        version=__version__,
        seed=config.seed,
        deterministic=clock.is_virtual,
        started_at=started_at,
        wall_ns=clock.elapsed_ns,
        conservation_ok=conserved,
        energy=split,
        setup=engine.stats.setup,
        setup_ns=engine.stats.setup_ns,
        interval_uj=reading.interval_uj,
        uncollected_uj=uncollected,
        credits=credits,
        market_overhead_ratio=max(0.0, (cpu_ns - slice_ns) / cpu_ns) if cpu_ns else 0.0,
        # Deterministic runs measure no real time, and timed guests are not instrumented.
        metering_overhead_ratio=0.0
        if clock.is_virtual or config.metering == "timed"
        else _metering_overhead(entries),
        cells=cells,
        provenance=reading.provenance,
        model=engine.model,
        processes=processes,
        price_mean_ppm=(1_000_000 * (burned + premium) // burned if burned else config.reserve_ppm),
        warnings=tuple(journal.warnings),
        interrupted=interrupted,
    )


def _process_warnings(entries: Iterable[ProcessEntry]) -> list[str]:
    warned = [(entry.name, entry.warnings) for entry in entries if entry.warnings]
    if not warned:
        return []
    from maxwell.engine.drivers.process.call_warnings import fleet_wide

    return fleet_wide(warned)


def _metering_overhead(entries: Iterable[ProcessEntry]) -> float:
    """Returns the metering overhead ratio of the processes' modules."""
    worked_ns: dict[str, int] = {}
    distinct: dict[str, ProcessEntry] = {}
    for entry in entries:
        digest = entry.admitted.digest
        worked_ns[digest] = worked_ns.get(digest, 0) + entry.record().cpu_ns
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
    digest = cell.last.digest if cell.last else 0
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
