"""Benchmarks wake-up latency with 1,000 runnable guests on one core.

A timed guest that outbids all others should wait at most one slice at the median and three at p99.
With an equal bid it waits one slice per competitor on average. Counted guests have no target; they
are compared with a native Linux process at equal and at highest priority.

`guests/waker.c` repeatedly sleeps for 1 ms and prints its wake-up delay on the monotonic clock.
Under Maxwell it competes with 1,000 busy loops using 100 µs slices. The equal-bid case runs
`EQUAL_BID_WAKERS` copies, because each yields only ten samples per second. The native process
shares a core with `NATIVE_BUSY` busy loops, since 1,000 would starve the machine.

`python benches/wakeup.py [--smoke]`
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING

from harness import (
    GUESTS,
    REPOSITORY,
    emit,
    note,
    parse_options,
    percentile,
    run_processes,
)
from harness.market import counted_slices

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.status_snapshot import NodeView

RUNNABLE = 1_000
NATIVE_BUSY = 100
SLEEP_NS = 1_000_000
SECONDS = 6.0
SAMPLE_WAIT_S = 120
"""How much longer a run may last until it has its first sample, for smoke runs on a loaded host."""
SLICE_US = 100
EQUAL_BID_WAKERS = 20
HIGH_BID_PPM = 64_000_000
"""A bid of 64 times the reserve, which outweighs 1,000 reserve bids at T = 1/4."""

SLICES_MAX = {"high_bid": {50: 1.0, 99: 3.0}, "equal_bid": {50: 760.0, 99: 5_600.0}}
"""Latency targets for a timed guest, in slices, by percentile."""


def latencies(lines: bytes) -> list[float]:
    """Parses the waker's output into sorted microseconds, ignoring a partial last line."""
    return sorted(int(line) / 1_000 for line in lines.split(b"\n")[:-1])


def guest_latencies(
    *, runnable: int, bid_ppm: int | None, seconds: float, slices: Mapping[str, object]
) -> list[float]:
    """Runs the waker against busy loops on one cell, with slice settings `slices`."""
    wakers = EQUAL_BID_WAKERS if bid_ppm is None else 1
    output: defaultdict[str, bytes] = defaultdict(bytes)

    def hear(process: str, stream: str, data: bytes, lost: int) -> None:
        assert lost == 0, "the waker's output is complete"
        if process.startswith("waker") and stream == "stdout":
            output[process] += data

    def is_done(view: NodeView) -> bool:
        return view.elapsed_ns >= seconds * 1e9 and any(b"\n" in lines for lines in output.values())

    node = {
        "cells": 1,
        "budget": f"{2 * runnable + 50 * wakers} J",
        "duration": f"{seconds + SAMPLE_WAIT_S} s",
        **slices,
    }
    waker: dict[str, object] = {
        "name": "waker",
        "module": str(GUESTS / "waker.wasm"),
        "args": [str(SLEEP_NS), "3600"],
        "funds": "50 J",
        "count": wakers,
    }
    # Loops and equal-bid wakers bid the reserve price, which is the minimum.
    waker["bid_ppm"] = bid_ppm or 1_000_000
    loops = {
        "name": "loop",
        "module": "samples:spin.wasm",
        "funds": "1 J",
        "count": runnable + 1 - wakers,
        "bid_ppm": 1_000_000,
    }
    run_processes(node, [waker, loops], on_output=hear, until=is_done)
    return sorted(late for lines in output.values() for late in latencies(lines))


def native_waker(folder: Path) -> Path:
    """Compiles the waker for this machine."""
    compiler = shutil.which("cc")
    command = [compiler] if compiler else [sys.executable, "-m", "ziglang", "cc"]
    program = folder / "waker"
    source = REPOSITORY / "guests" / "waker.c"
    subprocess.run([*command, "-O2", str(source), "-o", str(program)], check=True)
    return program


def native_latencies(program: Path, *, busy: int, seconds: float, nice: int) -> list[float]:
    """Runs the native waker against busy processes, all pinned to one core."""
    core = {min(os.sched_getaffinity(0))}
    loops: list[subprocess.Popen[bytes]] = []
    try:
        for _ in range(busy):
            loops.append(subprocess.Popen(["/bin/sh", "-c", "while :; do :; done"]))
            os.sched_setaffinity(loops[-1].pid, core)
        # Wait for the busy processes to finish starting.
        time.sleep(seconds / 10)
        command = [str(program), str(SLEEP_NS), str(seconds)]
        waker = subprocess.Popen(command, stdout=subprocess.PIPE)
        os.sched_setaffinity(waker.pid, core)
        os.setpriority(os.PRIO_PROCESS, waker.pid, nice)
        output, _ = waker.communicate()
    finally:
        # Kill all before waiting, or each exit would compete with the remaining loops.
        for loop in loops:
            loop.kill()
        for loop in loops:
            loop.wait()
    assert waker.returncode == 0, "the native waker failed"
    return latencies(output)


def nice_of_high_bid() -> int:
    """Returns nice level -20 if permitted, otherwise the current level."""
    own = os.getpriority(os.PRIO_PROCESS, 0)
    try:
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    except PermissionError:
        return own
    os.setpriority(os.PRIO_PROCESS, 0, own)
    return -20


def report_counted(
    name: str, runnable: int, ours: list[float], peer: str, theirs: list[float]
) -> None:
    """Prints counted guests' p50 and p99 latency against a native process."""
    for per_cent in (50, 99):
        emit(
            f"wakeup_{name}_n{runnable}_p{per_cent}",
            percentile(ours, per_cent),
            "us",
            what=f"wake-up latency among {runnable:,}, {name.replace('_', ' ')}, p{per_cent}",
            peer=peer,
            peer_value=percentile(theirs, per_cent),
            more={"wakeups": len(ours), "peer_wakeups": len(theirs)},
        )


def report_timed(name: str, runnable: int, ours: list[float]) -> None:
    """Prints timed guests' p50 and p99 latency against the slice length."""
    for per_cent, slices in SLICES_MAX[name].items():
        emit(
            f"wakeup_{name}_timed_n{runnable}_p{per_cent}",
            percentile(ours, per_cent),
            "us",
            what=f"wake-up latency among {runnable:,} timed, {name.replace('_', ' ')}, p{per_cent}",
            times_peer=slices,
            peer="a slice",
            peer_value=SLICE_US,
            more={"wakeups": len(ours)},
        )


def main() -> None:
    options = parse_options(__doc__ or "")
    runnable, busy, seconds = (30, 2, 0.5) if options.smoke else (RUNNABLE, NATIVE_BUSY, SECONDS)
    kinds = {"counted": counted_slices(SLICE_US, processes=runnable, tries=False)}
    kinds["timed"] = {"metering": "timed"}
    bids = (("high_bid", HIGH_BID_PPM, nice_of_high_bid()), ("equal_bid", None, 0))
    with tempfile.TemporaryDirectory(prefix="maxwell-bench-") as folder:
        program = native_waker(Path(folder))
        for name, bid_ppm, nice in bids:
            note(f"wake-ups: a native process of nice {nice} among {busy} busy ones on one core")
            native = native_latencies(program, busy=busy, seconds=seconds, nice=nice)
            peer = f"native process, nice {nice}, among {busy}"
            found: dict[str, list[float]] = {}
            for kind, slices in kinds.items():
                note(f"wake-ups: {kind} modules, {name.replace('_', ' ')} among {runnable}")
                found[kind] = guest_latencies(
                    runnable=runnable, bid_ppm=bid_ppm, seconds=seconds, slices=slices
                )
            report_counted(name, runnable, found["counted"], peer, native)
            report_timed(name, runnable, found["timed"])


if __name__ == "__main__":
    main()
