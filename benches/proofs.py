"""Benchmarks proving and verification against re-executing the model.

Reports wall time, CPU time, proof size, and the batch size at which verification becomes cheaper
than re-execution. See `proofs_vs_ezkl.py` for other provers and the crate's Rust benchmark for
kernels.

Models come from `harness/onnx_cases.py` through the public importer. Results are the best of
several proofs, each verified and checked against the reference. `prove_ms`, `verify_ms` and
`cpu_ms` (proving) use all cores in a separate process. `rerun_ratio` and `breakeven_batch` use one
thread and the faster of exact BLAS and the native forward pass. An n-row matrix product counts as a
batch of n. The break-even batch is measured, and null if none was found. The proving target is a
multiple of re-execution time; the verification target is a multiple of hashing the proof with
BLAKE2b.

Three cases are also measured at 128-bit security (`proofs128.…`) and compared with 100-bit.

`python benches/proofs.py [--smoke] [--profile plain|zk] [--security 100|128] [--case NAME]…`
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from harness import REPOSITORY, emit, emit_machine, note
from harness.onnx_cases import title
from harness.proof_case import HIDING_BYTES, MODES, TARGETS, VERIFY_TIMES_HASH, run_in_subprocess
from maxwell.proofs import Model

if TYPE_CHECKING:
    from collections.abc import Mapping

PROOFS: Final = 7

CASES_128: Final = ("a_dense64", "c_mlp_784_128_64_10", "d_dense1024")
"""Cases that are also measured at 128-bit security."""

RERUN_RATIO_MAX: Final = {"d_matmul512": 1.0}


def _row(case: str, mode: str) -> str:
    return title(case) + ("" if mode == "plain" else ", hiding")


def report(case: str, mode: str, figures: Mapping[str, Any], one: Mapping[str, Any]) -> None:
    """Prints the results for one case and mode."""
    name = f"proofs.{case}" if mode == "plain" else f"proofs.{case}.{mode}"
    row = _row(case, mode)
    prove_times, size = TARGETS[case]
    if size is not None and mode == "plain":
        size -= HIDING_BYTES
    emit(
        f"{name}.prove_ms",
        figures["prove_ms"],
        "ms",
        what="prove",
        row=row,
        times_peer=prove_times,
        peer="re-execution",
        peer_value=one["rerun_ms"],
    )
    emit(
        f"{name}.verify_ms",
        figures["verify_ms"],
        "ms",
        what="verify",
        row=row,
        times_peer=VERIFY_TIMES_HASH,
        peer="hashing the proof",
        peer_value=figures["hash_ms"],
    )
    emit(f"{name}.proof_bytes", figures["proof_bytes"], "bytes", what="proof", row=row, target=size)
    emit(f"{name}.cpu_ms", figures["cpu_ms"], "ms", what="CPU time of proving", row=row)
    emit(f"{name}.rss_bytes", figures["rss_bytes"], "bytes", what="peak memory", row=row)
    emit(
        f"{name}.rerun_ratio",
        one["rerun_ratio"],
        "times",
        what="verify / re-execute, one thread",
        row=row,
        target=RERUN_RATIO_MAX.get(case),
        more={
            "rerun_ms": round(one["rerun_ms"], 4),
            "verify_one_thread_ms": round(one["verify_one_ms"], 4),
        },
    )
    emit(
        f"{name}.breakeven_batch",
        one["breakeven_batch"],
        "inferences",
        what="break-even batch size",
        row=row,
        more={"measured_verify_and_rerun_ms": one["measured"]},
    )


def report_128(case: str, mode: str, figures: Mapping[str, Any], beside: Mapping[str, Any]) -> None:
    """Prints a case's 128-bit results, with its 100-bit results as the baseline."""
    name = f"proofs128.{case}" if mode == "plain" else f"proofs128.{case}.{mode}"
    columns = (
        ("prove_ms", "ms", "prove, 128 bits"),
        ("verify_ms", "ms", "verify, 128 bits"),
        ("proof_bytes", "bytes", "proof, 128 bits"),
        ("cpu_ms", "ms", "CPU time of proving, 128 bits"),
        ("rss_bytes", "bytes", "peak memory, 128 bits"),
    )
    for key, unit, what in columns:
        emit(
            f"{name}.{key}",
            figures[key],
            unit,
            what=what,
            row=_row(case, mode),
            peer="100 bits",
            peer_value=beside[key],
        )


def report_hidden_input() -> None:
    """Compares proof sizes with a hidden and a public input."""
    folder = REPOSITORY / "examples" / "models"
    model = Model.from_onnx(
        folder / "digits_mlp.onnx",
        calibration=np.load(folder / "digits_calibration.npy"),
        hiding=True,
        openings=16,
    )
    image = np.load(folder / "digits_test.npz")["images"][:1] / np.float32(16)
    hidden, shown = (len(model.prove(image, hide_input=hide).proof) for hide in (True, False))
    emit(
        "proofs_hidden_input_bytes",
        hidden,
        "bytes",
        what=f"prove {title('digits_mlp')} with a hidden input",
        peer="public input",
        peer_value=shown,
    )


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="one small case, for tests")
    parser.add_argument("--profile", choices=MODES, help="run only this profile")
    parser.add_argument("--security", type=int, choices=(100, 128), help="run only this level")
    parser.add_argument("--case", action="append", choices=list(TARGETS))
    return parser.parse_args()


def main() -> None:
    options = parse()
    emit_machine()
    cases = options.case or list(TARGETS)[: 1 if options.smoke else None]
    for mode in (options.profile,) if options.profile else MODES:
        for case in cases:
            note(f"proofs: {case}: {mode}")
            count = 1 if options.smoke else PROOFS
            figures = run_in_subprocess(case, mode, count)
            if options.security != 128:
                report(case, mode, figures, run_in_subprocess(case, mode, count, one_thread=True))
            if options.security == 128 or (options.security is None and case in CASES_128):
                report_128(case, mode, run_in_subprocess(case, mode, count, security=128), figures)
    if not options.case:
        report_hidden_input()


if __name__ == "__main__":
    main()
