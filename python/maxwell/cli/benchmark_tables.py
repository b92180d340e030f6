"""Renders `make bench` results as Markdown tables.

For each benchmark, `docs/measurements/bench.jsonl` holds a host record followed by one record per
measurement; the `of` field names the benchmark. A benchmark without records renders as instructions
for running it.
"""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.util.machine import day_and_machine

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

FIGURES: Final = Path(str(files("maxwell"))).joinpath("docs/measurements/bench.jsonl")
MACHINE: Final = "machine"
"""Name of the line that describes the machine."""

_SCALES: Final = {
    "ns": (1.0, ("ns", "µs", "ms", "s")),
    "us": (1e3, ("ns", "µs", "ms", "s")),
    "ms": (1e6, ("ns", "µs", "ms", "s")),
    "bytes": (1.0, ("bytes", "kB", "MB", "GB")),
    "B": (1.0, ("bytes", "kB", "MB", "GB")),
}
"""Maps a unit to its size in base units and the unit names in steps of 1,000."""

_WORDS: Final = {"times": "×", "1/s": "a second"}


class Figure(msgspec.Struct, frozen=True):
    """One benchmark measurement. Benchmark-specific keys are ignored."""

    of: str
    bench: str
    what: str
    value: float | None
    unit: str
    ok: bool
    target: float | None = None
    target_times_peer: float | None = None
    peer: str | None = None
    peer_value: float | None = None
    row: str | None = None


class Machine(msgspec.Struct, frozen=True):
    """The host, date and command of a benchmark run."""

    of: str
    date: str
    command: str
    cpu: str
    cores: int
    load_1_5_15: tuple[float, float, float]
    took_s: int


class _Kind(msgspec.Struct):
    of: str
    bench: str


def measured(name: str, file: Path | None = None) -> Iterator[str]:
    """Yields the tables of one bench, and where, when and how it ran."""
    machine, figures = _read(name, file or FIGURES)
    if machine is None:
        yield f"*Not measured yet: `make bench BENCH={name}` in a checkout writes its table here.*"
        yield ""
        return
    compared = [figure for figure in figures if figure.row is not None]
    for group in dict.fromkeys(_group(figure) for figure in compared):
        yield from _comparison([figure for figure in compared if _group(figure) == group])
    yield from _list([figure for figure in figures if figure.row is None])
    on = day_and_machine(machine.date, machine.cpu, machine.cores)
    yield f"`{machine.command}`, {on}, load {machine.load_1_5_15[0]:g} before, {machine.took_s} s."
    yield ""


def _read(name: str, file: Path) -> tuple[Machine | None, list[Figure]]:
    """Loads a benchmark's host record and measurements."""
    machine, figures = None, list[Figure]()
    for line in file.read_bytes().splitlines() if file.exists() else ():
        kind = msgspec.json.decode(line, type=_Kind)
        if kind.of != name:
            continue
        if kind.bench == MACHINE:
            machine = msgspec.json.decode(line, type=Machine)
        else:
            figures.append(msgspec.json.decode(line, type=Figure))
    return machine, figures


def _group(figure: Figure) -> str:
    """Returns a measurement's table name: the prefix before the first dot."""
    before, dot, _ = figure.bench.partition(".")
    return before if dot else ""


def _comparison(figures: Sequence[Figure]) -> Iterator[str]:
    """Yields a comparison table with baseline values in parentheses."""
    peers: dict[str, dict[str, None]] = {}
    cells: dict[str, dict[str, list[str]]] = {}
    for figure in figures:
        named = peers.setdefault(figure.what, {})
        cell = cells.setdefault(figure.row or "", {}).setdefault(figure.what, [_own(figure)])
        if figure.peer is not None and figure.peer_value is not None:
            named[figure.peer] = None
            cell.append(quantity(figure.peer_value, figure.unit))
    yield from _table(
        ["", *(_bracketed([what, *named]) for what, named in peers.items())],
        [[row, *(_bracketed(of.get(what, [""])) for what in peers)] for row, of in cells.items()],
    )


def _bracketed(parts: Sequence[str]) -> str:
    """Returns the first part, and the others in brackets."""
    return parts[0] + (f" ({'; '.join(parts[1:])})" if parts[1:] else "")


def _list(figures: Sequence[Figure]) -> Iterator[str]:
    """Yields a table of measurements with their baselines and targets."""
    if not figures:
        return
    rows: list[list[str]] = []
    for figure in figures:
        beside = ratio = ""
        if figure.peer is not None and figure.peer_value is not None:
            beside = f"{quantity(figure.peer_value, figure.unit)}, {figure.peer}"
            if figure.value is not None and figure.peer_value > 0:
                ratio = f"{number(figure.value / figure.peer_value)} ×"
        bound = ""
        if figure.target_times_peer is not None:
            bound = f"≤ {number(figure.target_times_peer)} ×"
        elif figure.target is not None:
            bound = f"≤ {quantity(figure.target, figure.unit)}"
        rows.append([figure.what, _own(figure), beside, ratio, bound])
    yield from _table(["", "measured", "beside it", "ratio", "bound"], rows)


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yields a table, without columns that are empty."""
    kept = [place for place in range(len(head)) if any(row[place] for row in rows)]
    yield _line([head[place] for place in kept])
    yield "|" + "---|" * len(kept)
    for row in rows:
        yield _line([row[place] for place in kept])
    yield ""


def _line(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _own(figure: Figure) -> str:
    """Returns the measured value, marked when it is beyond its bound."""
    shown = "none" if figure.value is None else quantity(figure.value, figure.unit)
    return shown if figure.ok else f"{shown}, **missed**"


def quantity(value: float, unit: str) -> str:
    """Returns a value with its unit, scaled to the size that reads best."""
    if unit == "ratio" or unit.startswith("share"):
        return f"{number(value * 100)} %"
    if unit in _SCALES:
        factor, names = _SCALES[unit]
        value, place = value * factor, 0
        while abs(value) >= 1e3 and place < len(names) - 1:
            value, place = value / 1e3, place + 1
        return f"{number(value)} {names[place]}"
    return f"{number(value)} {_WORDS.get(unit, unit)}".rstrip()


def number(value: float) -> str:
    """Returns three significant digits, never as a power of ten."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{float(f'{value:.3g}'):.12f}".rstrip("0").rstrip(".")
