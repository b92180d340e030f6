"""Benchmarks the per-symbol cost of prediction and the learner's bits per joule.

The host's cost per symbol (`believe` plus `observe`) should be small compared with a model's
prediction time. A guest that predicts the uniform distribution and one that only reads each process
the same text alone on one cell, as does the sample learner. Results are the best of several
separate runs.

`python benches/information.py [--smoke]`
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import wasmtime

from harness import REPOSITORY, emit, note, parse_options
from maxwell.config import parse_fleet
from maxwell.engine.runner.fleet import run_fleet
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from maxwell.records.run_metrics import ProcessRecord

TEXT = REPOSITORY / "examples" / "information" / "devil.txt"
RUNS = 7
KAPPA = "36 uJ"
SHARE_MAX = 0.2
"""Limit on host time per symbol, as a fraction of the learner's total."""

UNIFORM = """(module
  (import "maxwell" "believe" (func $believe (param i32 i32 i32) (result i32)))
  (import "maxwell" "observe" (func $observe (param i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start") (local $i i32)
    (loop $fill
      (i32.store (i32.shl (local.get $i) (i32.const 2)) (i32.const 16777216))
      (br_if $fill (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 1)))
                             (i32.const 256))))
    (loop $on
      {belief}
      (br_if $on (i32.eq (call $observe (i32.const 0) (i32.const 2048) (i32.const 1))
                         (i32.const 1))))))"""
BELIEF = "(drop (call $believe (i32.const 0) (i32.const 0) (i32.const 1024)))"


def run_alone(module: str, symbols: int) -> ProcessRecord:
    """Runs one guest on the first `symbols` of the text and returns its record."""
    data: dict[str, object] = {
        "node": {"cells": 1, "seed": 7, "duration": "60 s"},
        "sponsor": [{"name": "reader", "escrow": "10 J"}],
        "reward": [
            {
                "name": "text",
                "sponsor": "reader",
                "resolver": "stream",
                "file": str(TEXT),
                "pays": KAPPA,
                "limit": symbols,
            }
        ],
        "process": [{"name": "p", "module": module, "funds": "10 J", "rewards": ["text"]}],
    }
    record = run_fleet(parse_fleet(data, REPOSITORY)).processes["p"]
    assert record.outcome == "finished", record.reason
    return record


def symbol_ns(folder: Path, name: str, belief: str, *, symbols: int, runs: int) -> float:
    """Returns the CPU time per symbol, best of several runs."""
    path = folder / f"{name}.wasm"
    path.write_bytes(wasmtime.wat2wasm(UNIFORM.replace("{belief}", belief)))
    return min(run_alone(str(path), symbols).cpu_ns for _ in range(runs)) / symbols


def main() -> None:
    options = parse_options(__doc__ or "")
    symbols, runs = (2_000, 1) if options.smoke else (TEXT.stat().st_size, RUNS)
    with tempfile.TemporaryDirectory() as folder:
        note("reading a stream with and without beliefs")
        read = symbol_ns(Path(folder), "read", "", symbols=symbols, runs=runs)
        both = symbol_ns(Path(folder), "both", BELIEF, symbols=symbols, runs=runs)
    note("the learner alone")
    records = [run_alone("samples:learner.wasm", symbols) for _ in range(runs)]
    learner = min(records, key=lambda record: record.energy_uj)
    bits = learner.bits_q32 / ONE
    emit(
        "information_symbol_ns",
        both,
        "ns",
        what="host time to score one predicted symbol",
        times_peer=SHARE_MAX,
        peer="learner's total time per symbol",
        peer_value=learner.cpu_ns / symbols,
        more={"observe_alone_ns": round(read)},
    )
    emit(
        "information_bits_per_joule",
        bits * 1e6 / learner.energy_uj,
        "bits/J",
        what="information gain of the example learner",
        more={"bits": round(bits), "symbols": symbols, "energy_uj": learner.energy_uj},
    )
    kappa = -(-2 * learner.energy_uj * ONE // learner.bits_q32)
    emit(
        "information_kappa",
        kappa,
        "credits/bit",
        what="price at which the learner earns twice its cost",
        more={"rule": "ceil(2 x solo uJ / bits)"},
    )


if __name__ == "__main__":
    main()
