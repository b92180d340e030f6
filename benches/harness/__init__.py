"""Shared benchmark utilities: result output, machine details, percentiles and fleets.

Results are JSON Lines on stdout with the keys `bench`, `value`, `unit`, `target`, `peer`,
`peer_value`, `ok` and optionally `cpu_value`. A null `target` means informational. `what` and `row`
label the metric and the case in the manual's tables. CPU speeds vary fivefold, so speed targets are
multiples of a baseline (the peer) from the same run: `target_times_peer`. Progress goes to stderr.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell._native import ENGINE_VERSION
from maxwell.config import parse_fleet
from maxwell.config.table_reader import Source
from maxwell.engine.runner.fleet import run_fleet
from maxwell.util.machine_label import cores, processor, today
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.records.status_snapshot import NodeView
    from maxwell.views.report import Report

REPOSITORY: Final = Path(__file__).resolve().parents[2]
GUESTS: Final = REPOSITORY / "build" / "guests"
SAMPLES: Final = REPOSITORY / "python" / "maxwell" / "samples"

# Make joules independent of the processor that runs the benchmarks.
os.environ["MAXWELL_CORE_POWER"] = "5 W"


def parse_options(description: str, **flags: str) -> argparse.Namespace:
    """Parses a benchmark's options and prints the machine record.

    `--smoke` selects the shortest run. Each keyword adds a flag, and gives its help text.
    """
    parser = argparse.ArgumentParser(description=description.partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    for name, text in flags.items():
        parser.add_argument(f"--{name.replace('_', '-')}", action="store_true", help=text)
    options = parser.parse_args()
    emit_machine()
    return options


def emit(
    bench: str,
    value: float | None,
    unit: str,
    *,
    what: str,
    row: str | None = None,
    target: float | None = None,
    minimum: float | None = None,
    times_peer: float | None = None,
    peer: str | None = None,
    peer_value: float | None = None,
    more: Mapping[str, object] | None = None,
) -> None:
    """Prints one result as a JSON line.

    Args:
        value: the measurement, or None if undefined (e.g. there is no break-even point).
        target: upper bound for `value`.
        minimum: lower bound for `value`, instead of `target`.
        times_peer: sets the target to this multiple of `peer_value`.
        more: extra keys to include.
    """
    if times_peer is not None and peer_value is not None:
        target = _rounded(times_peer * peer_value)
    line: dict[str, object] = {
        "bench": bench,
        "value": None if value is None else _rounded(value),
        "unit": unit,
        "target": target,
        "peer": peer,
        "peer_value": None if peer_value is None else _rounded(peer_value),
        "ok": target is None or (value is not None and value <= target),
        "what": what,
    }
    if minimum is not None:
        line |= {"minimum": minimum, "ok": value is not None and value >= minimum}
    if row is not None:
        line["row"] = row
    if times_peer is not None:
        line["target_times_peer"] = times_peer
    print(json.dumps(line | dict(more or {})), flush=True)


def _rounded(value: float) -> float:
    """Rounds to five significant digits; further digits are noise."""
    return float(f"{value:.5g}")


def emit_machine() -> None:
    """Prints the record that describes the benchmark machine."""
    print(json.dumps(machine() | {"command": Path(sys.argv[0]).name}), flush=True)


def machine() -> dict[str, object]:
    """Returns the hardware, load and software versions that affect the results."""
    return {
        "bench": "machine",
        "date": today(),
        "cpu": processor(),
        "cores": cores(),
        "kernel": platform.release(),
        "load_1_5_15": [round(load, 2) for load in os.getloadavg()],
        "python": platform.python_version(),
        "maxwell": __version__,
        "engine": ENGINE_VERSION,
    }


def note(text: str) -> None:
    """Prints a progress message to stderr."""
    sys.stderr.write(f"bench: {text}\n")


def percentile(ordered: Sequence[float], per_cent: float) -> float:
    """Returns the nearest-rank percentile of values in ascending order."""
    assert ordered, "no values"
    rank = max(1, -(-len(ordered) * per_cent // 100))
    return ordered[int(rank) - 1]


def run_processes(
    node: Mapping[str, object],
    processes: Sequence[Mapping[str, object]],
    *,
    on_output: Callable[[str, str, bytes, int], None] | None = None,
    until: Callable[[NodeView], bool] | None = None,
) -> Report:
    """Runs a fleet given as fleet file tables, stopping early if `until` returns True."""
    tables: dict[str, object] = {"node": dict(node), "process": [dict(p) for p in processes]}
    config = parse_fleet(tables, REPOSITORY, source=Source("bench"))
    return run_fleet(config, on_output=on_output, until=until)


def spin_fuel_per_us() -> float:
    """Measures a busy loop's fuel consumption per microsecond, best of five runs."""
    from maxwell._native import measure

    wasm = (SAMPLES / "spin.wasm").read_bytes()
    runs = measure(wasm, args=["spin"], fuel_max=1_000_000_000, repeat=5)
    return max(run.fuel * 1_000 / run.cpu_ns for run in runs)
