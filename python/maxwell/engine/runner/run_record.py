"""Builds the final record of a run: energy totals, credits and process outcomes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.core.process_reports import process_record
from maxwell.records.run_metrics import REPORT_SCHEMA, CellRecord, RunRecord
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.engine.engine import Engine


def finish_run(
    engine: Engine,
    cells: tuple[CellRecord, ...],
    *,
    started_at: str | None,
    interrupted: bool,
    warnings: Iterable[str | None] = (),
    metering_overhead: Callable[[], float] = float,
) -> RunRecord:
    """Closes the run's files and returns its record. The engine must be stopped.

    `started_at` is an ISO 8601 UTC timestamp, or None in deterministic mode. `metering_overhead`
    may run a measurement, so it is called after the meter has been read.
    """
    energy, journal, clock = engine.energy, engine.journal, engine.clock
    reading = energy.read()
    split = energy.split(reading, engine.processes.processes_uj)
    credits = engine.economy.totals({})
    entries = engine.processes.by_name.values()
    processes = tuple(process_record(entry) for entry in entries)
    gpu_interval_uj = sum(process.gpu.interval_uj for process in processes if process.gpu)
    reading = replace(reading, interval_uj=reading.interval_uj + gpu_interval_uj)
    uncollected = sum(process.uncollected_uj for process in processes)
    conserved = (  # Every credit is accounted for, and every µJ of a process is paid or owed.
        credits.conserved
        and split.processes == credits.burned + uncollected
        and split.metered == split.processes + split.idle + split.system + split.unattributed
        and all(entry.calls is None or entry.calls.is_conserved for entry in entries)
    )
    for subsystem in engine.subsystems:
        subsystem.before_report()
    for warning in (energy.warning(split, provenance=reading.provenance), *warnings):
        if warning is not None:
            engine.warn(warning)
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
        seed=engine.config.seed,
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
        metering_overhead_ratio=metering_overhead(),
        cells=cells,
        provenance=reading.provenance,
        model=engine.model,
        processes=processes,
        price_mean_ppm=(
            1_000_000 * (burned + premium) // burned if burned else engine.config.reserve_ppm
        ),
        warnings=tuple(journal.warnings),
        interrupted=interrupted,
    )
