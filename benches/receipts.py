"""Benchmarks the CPU overhead of creating, signing and writing receipts.

The target is 0.1 % of total CPU time (parent, cells and helpers), both for a small fleet with
one-second epochs and for 1,000 processes with longer epochs.

A fleet of busy loops runs with an output directory. The receipt methods are timed with the thread
clock, including the clock's own overhead. Total CPU time comes from OS accounting. One-time
initialisation is reported separately. Background load reduces the run's CPU time but not its
receipt rate, so `receipts_cost_of_cores` also gives the cost relative to core wall time. The
baseline is one signed receipt per process per second, computed from the measured unit costs.

`python benches/receipts.py [--smoke]`
"""

from __future__ import annotations

import os
import resource
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from harness import REPOSITORY, emit, note, parse_options
from maxwell.config import parse_fleet
from maxwell.config.table_reader import Source
from maxwell.engine.runner.fleet import run_fleet

if TYPE_CHECKING:
    from collections.abc import Callable


TARGET_RATIO = 0.001
CELLS = 2
SMALL = (8, 20.0)
LARGE = (1_000, 40.0)
"""The large fleet's process count and duration in seconds."""


class Cost(NamedTuple):
    """CPU times and receipt counts of one run."""

    receipts_ns: int
    once_ns: int
    all_ns: int
    receipts: int
    batches: int
    file_bytes: int
    seconds: float


class Stopwatch:
    """Accumulates the thread CPU time of wrapped methods."""

    def __init__(self) -> None:
        self.total_ns = 0

    def around[**P, R](self, method: Callable[P, R]) -> Callable[P, R]:
        """Wraps a method so that its CPU time is added to the total."""

        def timed(*args: P.args, **kwargs: P.kwargs) -> R:
            start = time.thread_time_ns()
            try:
                return method(*args, **kwargs)
            finally:
                self.total_ns += time.thread_time_ns() - start

        return timed


def children_ns() -> int:
    """Returns the CPU time of all exited child processes."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round((usage.ru_utime + usage.ru_stime) * 1e9)


def run(processes: int, seconds: float, folder: Path) -> Cost:
    """Runs a fleet of busy loops and measures the cost of its receipts."""
    from maxwell.engine.subsystems.receipts import RunReceipts
    from maxwell.market.receipts.store import read_file
    from maxwell.market.receipts.verify import Verifier

    running, once = Stopwatch(), Stopwatch()
    originals = {
        name: getattr(RunReceipts, name)
        for name in ("__init__", "open", "epoch", "end", "finish", "close", "write_summary")
    }
    for name, method in originals.items():
        watch = once if name in {"__init__", "open"} else running
        setattr(RunReceipts, name, watch.around(method))
    try:
        tables: dict[str, object] = {
            "node": {"cells": CELLS, "budget": f"{30 * processes} J", "duration": f"{seconds} s"},
            "process": [
                {
                    "name": "spin",
                    "module": "samples:spin.wasm",
                    "funds": "30 J",
                    "count": processes,
                }
            ],
        }
        config = parse_fleet(tables, REPOSITORY, source=Source("bench"))
        folder.mkdir()
        before_ns = time.process_time_ns() + children_ns()
        report = run_fleet(config, out=folder)
        all_ns = time.process_time_ns() + children_ns() - before_ns
        report.save(folder)
    finally:
        for name, method in originals.items():
            setattr(RunReceipts, name, method)
    state = Verifier().read(read_file(folder / "receipts.cbor"))
    size = (folder / "receipts.cbor").stat().st_size
    return Cost(
        running.total_ns, once.total_ns, all_ns, state.receipts, state.batches, size, seconds
    )


def signature_ns(rounds: int) -> float:
    """CPU time of one signature."""
    from maxwell.market.receipts.key import node_signer

    signer = node_signer()
    payload = bytes(400)
    start = time.thread_time_ns()
    for _ in range(rounds):
        signer.sign(payload)
    return (time.thread_time_ns() - start) / rounds


def verify_rate(folder: Path) -> float:
    """Receipts verified in a second of CPU time."""
    from maxwell.market.receipts.verify import Verifier

    data = (folder / "receipts.cbor").read_bytes()
    start = time.thread_time_ns()
    state = Verifier().read(data)
    return state.receipts * 1e9 / (time.thread_time_ns() - start)


def main() -> None:
    options = parse_options(__doc__ or "")
    with tempfile.TemporaryDirectory() as temporary:
        os.environ.setdefault("MAXWELL_DATA_DIR", temporary)
        sign_ns = signature_ns(50 if options.smoke else 2_000)
        for processes, seconds in ((3, 1.2),) if options.smoke else (SMALL, LARGE):
            note(f"receipts: {processes} processes, {seconds:g} s")
            folder = Path(temporary) / str(processes)
            cost = run(processes, seconds, folder)
            each_ns = cost.receipts_ns / cost.receipts
            peer_ns = processes * seconds * (each_ns + sign_ns)
            emit(
                f"receipts_cost_{processes}_processes",
                cost.receipts_ns / cost.all_ns,
                "ratio",
                what=f"share of used CPU time, {processes:,} processes",
                target=TARGET_RATIO,
                peer="one signature per process per second",
                peer_value=peer_ns / cost.all_ns,
                more={"receipts": cost.receipts, "batches": cost.batches},
            )
            emit(
                f"receipts_cost_of_cores_{processes}_processes",
                cost.receipts_ns / (cost.seconds * 1e9 * CELLS),
                "ratio",
                what=f"share of available CPU time, {processes:,} processes",
                target=TARGET_RATIO,
            )
            emit(
                f"receipt_{processes}_processes",
                each_ns / 1e3,
                "us",
                what=f"time per receipt, {processes:,} processes",
                peer="one signature",
                peer_value=sign_ns / 1e3,
            )
            emit(
                f"receipts_start_{processes}_processes",
                cost.once_ns / 1e6,
                "ms",
                what=f"fixed cost per run, {processes:,} processes",
            )
            emit(
                f"receipts_bytes_{processes}_processes",
                cost.file_bytes / cost.receipts,
                "bytes",
                what=f"size per receipt, {processes:,} processes",
            )
            emit(
                f"receipts_verify_{processes}_processes",
                verify_rate(folder),
                "1/s",
                what=f"receipts verified, {processes:,} processes",
            )


if __name__ == "__main__":
    main()
