"""Measures one proof benchmark case in a separate process to isolate its memory usage.

`python -m harness.proof_case CASE MODE COUNT` prints the multithreaded proving cost at 100-bit
security (or `--security 128`). With `--one-thread` it prints single-core verification and
re-execution times and their break-even batch size.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from harness import REPOSITORY
from harness.fast_run import FastRun
from harness.onnx_cases import Case, case_named
from maxwell.proofs import Model, load_onnx

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.proofs import Network, Proof

MODES: Final = ("plain", "zk")
ONE_THREAD: Final = dict.fromkeys(
    ("RAYON_NUM_THREADS", "OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"), "1"
)
TARGETS: Final[dict[str, tuple[float, float | None]]] = {
    "a_dense64": (1_500, 190_000),
    "b_dense256_relu": (1_200, 270_000),
    "c_mlp_784_128_64_10": (800, 350_000),
    "c16_mlp_784_128_64_10_b16": (500, None),
    "e_conv_1x28x28_4f5s2": (400, None),
    "e_conv_8x16x16_16f3": (300, None),
    "d_dense1024": (500, 550_000),
    "d_matmul256": (400, None),
    "d_ffn_768_3072": (400, 850_000),
    "d_matmul512": (300, None),
}
"""Limits for hiding proofs: (proving time, proof size in bytes).

Proving time is a multiple of the fastest exact single-threaded re-execution. Non-hiding proofs are
100 kB smaller.
"""

VERIFY_TIMES_HASH: Final = 20
"""Verification time limit, as a multiple of hashing the proof with BLAKE2b."""

HIDING_BYTES: Final = 100_000

BATCH_MAX: Final = 4_096
CELLS_MAX: Final = 1 << 22
"""Maximum tensor elements per batch. Larger batches take minutes to prove."""

BATCH_ONCE: Final = 16
"""Maximum batch size in smoke runs, which take each measurement only once."""

NARROWINGS: Final = 4


def run_in_subprocess(
    case: str, mode: str, count: int, *, one_thread: bool = False, security: int = 100
) -> dict[str, Any]:
    """Runs this module in a subprocess and returns its measurements."""
    command = [sys.executable, "-m", "harness.proof_case", case, mode, str(count)]
    command += ["--security", str(security)]
    environment = dict(os.environ)
    if one_thread:
        command.append("--one-thread")
        environment |= ONE_THREAD
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, env=environment,
        cwd=REPOSITORY / "benches",
    )  # fmt: skip
    if done.returncode:
        raise SystemExit(done.stderr[-2_000:])
    metrics: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return metrics


def imported(case: Case) -> Network:
    """Loads a case through the public ONNX importer."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / f"{case.name}.onnx"
        path.write_bytes(case.onnx())
        return load_onnx(path)


def best_ms(work: Callable[[], object], *, seconds: float = 0.1, least: int = 3) -> float:
    """Returns the best wall time of several calls."""
    took: list[float] = []
    until = time.perf_counter() + seconds
    while len(took) < least or (time.perf_counter() < until and len(took) < 200):
        start = time.perf_counter()
        work()
        took.append(time.perf_counter() - start)
    return min(took) * 1e3


def proving(case: Case, mode: str, count: int, security: int) -> dict[str, Any]:
    """Measures one model setup and `count` rounds of proving and verification."""
    network = imported(case)
    x = case.inputs(case.input[0])
    start, cpu = time.perf_counter(), time.process_time()
    model = Model(network, hiding=mode == "zk", security=security)
    setup = time.perf_counter() - start, time.process_time() - cpu
    proves: list[tuple[float, float]] = []
    verifies: list[float] = []
    proof: Proof | None = None
    for _ in range(count):
        start, cpu = time.perf_counter(), time.process_time()
        proof = model.prove(x)
        proves.append((time.perf_counter() - start, time.process_time() - cpu))
        start = time.perf_counter()
        proof.verify(model)
        verifies.append(time.perf_counter() - start)
        assert np.array_equal(proof.result, network.run(x))
    assert proof is not None
    return {
        "setup_ms": setup[0] * 1e3,
        "setup_cpu_ms": setup[1] * 1e3,
        "key_bytes": len(model.header),
        "prove_ms": min(wall for wall, _ in proves) * 1e3,
        "cpu_ms": min(cpu for _, cpu in proves) * 1e3,
        "verify_ms": min(verifies) * 1e3,
        "hash_ms": best_ms(lambda: hashlib.blake2b(proof.proof).digest(), seconds=0.02),
        "proof_bytes": len(proof.proof),
        "rss_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
    }


class BreakEvenSearch:
    """Finds the batch size at which verification beats re-execution on one core."""

    def __init__(self, case: Case, mode: str, batch_max: int) -> None:
        self.case, self.mode, self.batch_max = case, mode, batch_max
        self.network = imported(case)
        self.model = Model(self.network, hiding=mode == "zk")
        self.measured: dict[int, tuple[float, float]] = {}

    def at(self, batch: int) -> tuple[float, float]:
        """Returns the verification and re-execution times for a batch size, in ms."""
        if batch not in self.measured:
            real = self.case.inputs(batch)
            x = self.network.to_ints(real)
            # A hiding commitment allows few openings, so use a new model for each proof.
            model = self.model if self.mode == "plain" else Model(self.network, hiding=True)
            proof = model.prove(real)
            fast = FastRun(self.network.proof_model, x)
            rerun = min(best_ms(lambda: fast.run(x)), best_ms(lambda: model.run_ints(x)))
            self.measured[batch] = best_ms(lambda: proof.verify(model)), rerun
        return self.measured[batch]

    def limit(self) -> int:
        """Returns the largest batch that is tried."""
        cells = max(int(np.prod(shape)) for shape in self.network.proof_model.shapes())
        return max(1, min(self.batch_max, CELLS_MAX // cells))

    def solve(self) -> None:
        """Searches for the break-even batch size.

        Extrapolates from the last two measurements until verification is cheaper, then narrows the
        bracket by linear interpolation.
        """
        limit = self.limit()
        low, high = 1, min(limit, 16)
        if self._gain(low) > 0:
            return
        while self._gain(high) <= 0:
            if high == limit:
                return
            slope = (self._gain(high) - self._gain(low)) / (high - low)
            guess = high - self._gain(high) / slope if slope > 0 else 8 * high
            low, high = high, min(limit, max(2 * high, ceil(min(guess, 8 * high))))
        for _ in range(NARROWINGS):
            if high <= 1.2 * low:
                break
            share = -self._gain(low) / (self._gain(high) - self._gain(low))
            guess = min(high - 1, max(low + 1, ceil(low + 1.05 * share * (high - low))))
            low, high = (low, guess) if self._gain(guess) > 0 else (guess, high)

    def _gain(self, batch: int) -> float:
        """Returns how many milliseconds verifying saves."""
        verify, rerun = self.at(batch)
        return rerun - verify


def measure_break_even(case: Case, mode: str, count: int) -> dict[str, Any]:
    """Measures the verification to re-execution ratio and the break-even batch size."""
    found = BreakEvenSearch(case, mode, BATCH_MAX if count > 1 else BATCH_ONCE)
    verify, rerun = found.at(case.input[0])
    found.solve()
    cheaper = [batch for batch, (v, r) in found.measured.items() if v < r]
    return {
        "verify_one_ms": verify,
        "rerun_ms": rerun,
        "rerun_ratio": verify / rerun,
        "breakeven_batch": min(cheaper, default=None),
        "measured": {
            batch: [round(value, 4) for value in values]
            for batch, values in sorted(found.measured.items())
        },
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("case")
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("count", type=int)
    parser.add_argument("--one-thread", action="store_true")
    parser.add_argument("--security", type=int, default=100)
    options = parser.parse_args()
    case = case_named(options.case)
    if options.one_thread:
        metrics = measure_break_even(case, options.mode, options.count)
    else:
        metrics = proving(case, options.mode, options.count, options.security)
    print(json.dumps(metrics))


if __name__ == "__main__":
    main()
