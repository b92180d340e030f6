"""Renders `make bench` results as Markdown tables.

For each benchmark, `docs/measurements/bench.jsonl` holds a host record followed by one record per
measurement; the `of` field names the benchmark. A benchmark without records renders as instructions
for running it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from docgen import DOCS
from maxwell.util.machine_label import machine_label

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

RESULTS_FILE: Final = DOCS / "measurements/bench.jsonl"
MACHINE: Final = "machine"
"""The `bench` value that marks a host record."""

_SCALES: Final = {
    "ns": (1.0, ("ns", "µs", "ms", "s")),
    "us": (1e3, ("ns", "µs", "ms", "s")),
    "ms": (1e6, ("ns", "µs", "ms", "s")),
    "bytes": (1.0, ("bytes", "kB", "MB", "GB")),
    "B": (1.0, ("bytes", "kB", "MB", "GB")),
}
"""Maps a unit to its size in base units and the unit names in steps of 1,000."""

_UNIT_LABELS: Final = {"times": "×", "1/s": "per second"}

_NOISE_CONTROLS: Final = frozenset({"command_cpu_added"})
"""The measurements whose baseline does nothing, so that its figure is the machine's noise."""


class Measurement(msgspec.Struct, frozen=True):
    """One benchmark measurement. Keys that no table uses are ignored."""

    of: str
    bench: str
    what: str
    value: float | None
    unit: str
    ok: bool
    target: float | None = None
    minimum: float | None = None
    target_times_peer: float | None = None
    peer: str | None = None
    peer_value: float | None = None
    row: str | None = None
    model: str | None = None
    invoice_microusd: int | None = None
    total_microusd: int | None = None


class Machine(msgspec.Struct, frozen=True):
    """The host, date and command of a benchmark run."""

    of: str
    date: str
    command: str
    cpu: str
    cores: int
    load_1_5_15: tuple[float, float, float]
    took_s: int


class _RecordHeader(msgspec.Struct):
    of: str
    bench: str


def render_benchmark(name: str, file: Path | None = None) -> Iterator[str]:
    """Yields a benchmark's Markdown tables, followed by its command, date and host."""
    machine, measurements = read_results(name, file or RESULTS_FILE)
    if machine is None:
        yield f"*No results recorded. Run `make bench BENCH={name}`.*"
        yield ""
        return
    compared = [measurement for measurement in measurements if measurement.row is not None]
    for group in dict.fromkeys(_group(measurement) for measurement in compared):
        yield from _comparison(
            [measurement for measurement in compared if _group(measurement) == group]
        )
    yield from _list([one for one in measurements if one.row is None])
    host = machine_label(machine.date, machine.cpu, machine.cores)
    load = machine.load_1_5_15[0]
    yield f"`{machine.command}`, {host}, initial load {load:g}, took {machine.took_s} s."
    yield ""


def read_results(name: str, file: Path) -> tuple[Machine | None, list[Measurement]]:
    """Loads a benchmark's host record and measurements."""
    machine, measurements = None, list[Measurement]()
    for line in file.read_bytes().splitlines() if file.exists() else ():
        kind = msgspec.json.decode(line, type=_RecordHeader)
        if kind.of != name:
            continue
        if kind.bench == MACHINE:
            machine = msgspec.json.decode(line, type=Machine)
        else:
            measurements.append(msgspec.json.decode(line, type=Measurement))
    return machine, measurements


def _group(measurement: Measurement) -> str:
    """Returns a measurement's table name: the prefix before the first dot."""
    before, dot, _ = measurement.bench.partition(".")
    return before if dot else ""


def _comparison(measurements: Sequence[Measurement]) -> Iterator[str]:
    """Yields a comparison table with baseline values in parentheses."""
    peers: dict[str, dict[str, None]] = {}
    cells: dict[str, dict[str, list[str]]] = {}
    for measurement in measurements:
        peer_names = peers.setdefault(measurement.what, {})
        cell = cells.setdefault(measurement.row or "", {}).setdefault(
            measurement.what, [_format_cell(measurement)]
        )
        if measurement.peer is not None and measurement.peer_value is not None:
            peer_names[measurement.peer] = None
            cell.append(quantity(measurement.peer_value, measurement.unit))
    yield from _table(
        ["", *(_bracketed([what, *peer_names]) for what, peer_names in peers.items())],
        [[row, *(_bracketed(of.get(what, [""])) for what in peers)] for row, of in cells.items()],
    )


def _bracketed(parts: Sequence[str]) -> str:
    """Formats `parts` as `first (second; third)`."""
    return parts[0] + (f" ({'; '.join(parts[1:])})" if parts[1:] else "")


def _list(measurements: Sequence[Measurement]) -> Iterator[str]:
    """Yields a table of measurements with their baselines and targets."""
    if not measurements:
        return
    rows: list[list[str]] = []
    for measurement in measurements:
        baseline = ratio = ""
        if measurement.peer is not None and measurement.peer_value is not None:
            baseline = f"{quantity(measurement.peer_value, measurement.unit)}, {measurement.peer}"
            if measurement.value is not None and measurement.peer_value > 0:
                ratio = f"{number(measurement.value / measurement.peer_value)} ×"
        target = _format_target(measurement)
        rows.append([measurement.what, _format_value(measurement), baseline, ratio, target])
    yield from _table(["", "Maxwell", "Baseline", "Ratio", "Target"], rows)


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yields the lines of a Markdown table, omitting empty columns."""
    used_columns = [index for index in range(len(head)) if any(row[index] for row in rows)]
    yield _line([head[index] for index in used_columns])
    yield "|" + "---|" * len(used_columns)
    for row in rows:
        yield _line([row[index] for index in used_columns])
    yield ""


def _line(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _format_value(measurement: Measurement) -> str:
    """Formats a measured value and flags it if it missed its target."""
    shown = "none" if measurement.value is None else quantity(measurement.value, measurement.unit)
    if measurement.ok:
        return shown
    if _is_within_noise(measurement):
        return f"{shown}, **inconclusive**"
    return f"{shown}, **missed**"


def _is_within_noise(measurement: Measurement) -> bool:
    if measurement.bench not in _NOISE_CONTROLS:
        return False
    if measurement.value is None or measurement.peer_value is None:
        return False
    return measurement.value <= measurement.peer_value


def _format_target(measurement: Measurement) -> str:
    """Formats a measurement's upper or lower bound; empty if it has none."""
    if measurement.target_times_peer is not None:
        return f"≤ {number(measurement.target_times_peer)} ×"
    if measurement.target is not None:
        return f"≤ {quantity(measurement.target, measurement.unit)}"
    if measurement.minimum is not None:
        return f"≥ {quantity(measurement.minimum, measurement.unit)}"
    return ""


def _format_cell(measurement: Measurement) -> str:
    """Formats a value for a table without a target column, and adds a target that it missed."""
    value = _format_value(measurement)
    target = _format_target(measurement)
    if measurement.ok or not target:
        return value
    return f"{value} target {target}"


def quantity(value: float, unit: str) -> str:
    """Formats a value with its unit, scaling times and sizes for readability."""
    if unit == "ratio" or unit.startswith("share"):
        return f"{number(value * 100)} %"
    if unit in _SCALES:
        factor, names = _SCALES[unit]
        value, index = value * factor, 0
        while abs(value) >= 1e3 and index < len(names) - 1:
            value, index = value / 1e3, index + 1
        return f"{number(value)} {names[index]}"
    return f"{number(value)} {_UNIT_LABELS.get(unit, unit)}".rstrip()


def number(value: float) -> str:
    """Formats a number to at least three significant digits, without an exponent."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{float(f'{value:.3g}'):.12f}".rstrip("0").rstrip(".")
