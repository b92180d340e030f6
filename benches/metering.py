"""Benchmarks timed and counted modules against unmetered runs on the same engine.

Timed modules should add at most 2 % CPU time in the median and 5 % at worst, with 2 or 100 guests
per core. Counting overhead, the cost of per-instruction billing, has no target. `market_cost.py`
covers auctions.

Each metered run is compared with unmetered runs just before and after it, to cancel speed drift,
and the median is reported. There are two baselines: an equal number of Linux threads sharing the
core, and one run with the core to itself. A hundred copies of CPython or nextpnr would take minutes
and gigabytes, so one copy bids for half the core against sieves; its baseline competes with one
sieve. Programs not prepared by `make fleet` or `make lua` are skipped.

`python benches/metering.py [--smoke]` takes about fifteen minutes.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import SAMPLES, emit, note, parse_options, run_processes
from harness.programs import Program, large_programs, small_programs

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from maxwell.records.status_snapshot import NodeView

METERINGS: Final = ("timed", "counted")
COMPETITORS: Final = (2, 100)
ROUNDS: Final = {"timed": 7, "counted": 2}
"""Rounds per small program. Large programs are slower and less noisy, so they get half."""
SMALL_RUNS: Final = 5
FEW_TIMES: Final = 3
"""Multiplier on the rounds for two-guest runs of small programs, which finish quickly."""
MEDIAN_MAX: Final = 0.02
WORST_MAX: Final = 0.05

HALF_BID_PPM: Final = 3_154_000
"""The bid that matches 99 reserve bids combined, since weight is bid^4 at T = 1/4."""


class Setting(NamedTuple):
    """A metering mode and the number of competing guests."""

    metering: str
    guests: int


class Overhead(NamedTuple):
    """A program's metering overhead and billed CPU time."""

    ratio: float
    """Overhead relative to unmetered runs that also share a core."""
    ratio_alone: float
    """Overhead relative to an unmetered run on an uncontended core."""
    cpu_ms: float


@contextmanager
def competing_sieve() -> Generator[None]:
    """Runs a competing unmetered sieve on this core for the duration of the context."""
    code = "import harness.programs as p; p.spin_sieve()"
    with subprocess.Popen([sys.executable, "-c", code], cwd=Path(__file__).parent) as rival:
        try:
            yield
        finally:
            rival.kill()


def billed_ms(program: Program, setting: Setting, *, is_large: bool) -> float:
    """Runs guests on one cell; returns the mean CPU time that the program was billed."""
    own = {**program.table(), "funds": "1000 J"}
    node = {"cells": 1, "metering": setting.metering}
    names = [f"{program.name}-{number}" for number in range(setting.guests)]
    rivals: list[dict[str, object]] = []
    if is_large and setting.guests > 2:
        names = names[:1]
        own["bid_ppm"] = HALF_BID_PPM
        sieve = {"module": str(SAMPLES / "sieve.wasm"), "args": ["2000000", "1000000000"]}
        count = setting.guests - 1
        rivals = [
            {"name": "rival", "count": count, "funds": "1000 J", "bid_ppm": 1_000_000, **sieve}
        ]

    def is_done(view: NodeView) -> bool:
        return all(p.outcome is not None for p in view.processes if p.name in names)

    done = run_processes(node, [*({"name": name, **own} for name in names), *rivals], until=is_done)
    records = [done.processes[name] for name in names]
    assert all(record.outcome == "finished" for record in records), records[0].reason
    return statistics.fmean(record.cpu_ns for record in records) / 1e6


class Unmetered(NamedTuple):
    """CPU time of unmetered runs, ms."""

    beside: float
    """CPU time when sharing the core with competing runs."""
    alone: float


def unmetered(program: Program, setting: Setting, *, is_large: bool) -> Unmetered:
    """Measures a program unmetered, with and without contention."""
    runs = 1 if is_large else SMALL_RUNS
    if is_large and setting.guests > 2:
        with competing_sieve():
            (beside,) = program.unmetered_ms(1)
    else:
        runs_beside = 1 if setting.guests > 2 else runs
        beside = statistics.fmean(program.unmetered_ms(runs_beside, at_once=setting.guests))
    return Unmetered(beside, statistics.median(program.unmetered_ms(runs)))


def overheads(
    program: Program, settings: list[Setting], *, smoke: bool, is_large: bool
) -> dict[Setting, Overhead]:
    """Measures a program's overhead under each setting."""
    found: dict[Setting, Overhead] = {}
    for one in settings:
        note(f"metering: {program.name}, {one.guests} {one.metering}")
        billed: list[float] = []
        others = [unmetered(program, one, is_large=is_large)]
        rounds = ROUNDS[one.metering]
        if is_large:
            rounds = (rounds + 1) // 2
        elif one.guests == min(COMPETITORS):
            rounds *= FEW_TIMES
        for _ in range(1 if smoke else rounds):
            billed.append(billed_ms(program, one, is_large=is_large))
            others.append(unmetered(program, one, is_large=is_large))
        ratios = [
            [2 * ms / sum(both) - 1 for ms, both in zip(billed, pairwise(each), strict=True)]
            for each in zip(*others, strict=True)
        ]
        found[one] = Overhead(*map(statistics.median, (*ratios, billed)))
    return found


def report(program: Program, found: Mapping[Setting, Overhead]) -> None:
    """Prints one program's results."""
    for (metering, guests), overhead in found.items():
        emit(
            f"metering.{program.name}_{metering}_{guests}",
            overhead.ratio,
            "ratio",
            what=f"{metering}, {guests} guests",
            row=program.name,
            peer="against a solo run",
            peer_value=overhead.ratio_alone,
            more={"cpu_ms": round(overhead.cpu_ms, 3)},
        )


def summary(timed: list[Overhead]) -> None:
    """Prints the median and worst overhead of all programs against both baselines."""
    for suffix, kind, ratios in (
        ("", "unmetered modules sharing a core", [one.ratio for one in timed]),
        ("_alone", "an unmetered solo run", [one.ratio_alone for one in timed]),
    ):
        for name, value, limit in (
            ("median", statistics.median(ratios), MEDIAN_MAX),
            ("worst", max(ratios), WORST_MAX),
        ):
            what = f"timed overhead against {kind}, {name}"
            emit(f"metering_timed_{name}{suffix}", value, "ratio", what=what, target=limit)


def main() -> None:
    smoke: bool = parse_options(__doc__ or "").smoke
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    competitors = (2, 5) if smoke else COMPETITORS
    settings = [Setting(metering, guests) for metering in METERINGS for guests in competitors]
    programs = [(program, False) for program in small_programs(smoke=smoke)]
    programs += [] if smoke else [(program, True) for program in large_programs()]
    timed: list[Overhead] = []
    for program, is_large in programs:
        found = overheads(program, settings, smoke=smoke, is_large=is_large)
        report(program, found)
        timed += [found[one] for one in settings if one.metering == "timed"]
    summary(timed)


if __name__ == "__main__":
    main()
