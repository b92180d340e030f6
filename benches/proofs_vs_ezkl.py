"""Compares Maxwell's prover with EZKL, if installed, on the same ONNX models.

Reports setup, proving and verification time, proof and key size, peak memory and CPU time from one
run on one machine. The caveats in `CAVEATS` are printed with the table; the numbers alone do not
show which prover suits a use case.

Models have float weights (`harness/onnx_cases.py`). Maxwell calibrates on 64 standard-normal inputs
in a separate process and reports the best of several proofs, each verified and checked against the
reference. EZKL (`harness/ezkl_side.py`) runs once, with one process per phase, and its proving time
includes witness generation. Times are wall time unless labelled as CPU time.

`python benches/proofs_vs_ezkl.py [--smoke] [--case NAME]… [--profile plain|zk] [--ezkl PYTHON]
[--cache FOLDER] [--out RESULT.json]` prints the table to stderr. `tools/docgen/draw_proofs.py
RESULT.json` generates the manual's plot and table.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from harness import REPOSITORY, emit, emit_machine, machine, note
from harness.onnx_cases import CASES, Case, case_named, title
from harness.proof_case import MODES, TARGETS, run_in_subprocess

PROOFS: Final = 5
EZKL_TOO_LARGE: Final = {"d_ffn_768_3072", "d_ffn_768_3072_768", "d_matmul512"}
"""Cases that do not fit 24 GiB with EZKL 23."""

TIMES_FASTER_MIN: Final = 500

CAVEATS: Final = (
    "EZKL computes in fixed point with 7 fractional bits and keeps wider values between "
    "layers; ours is int8 with exact requantisation, so that outputs differ.",
    "EZKL, these settings: input and output public, weights fixed in the circuit, so that its "
    "verifying key is the commitment to the model; its reference string is a test one, is not "
    "counted, and in earnest needs a trusted set-up.",
    "Ours, plain: input and output public, and a proof tells something of weights and activations. "
    "Ours, zk: weights and activations hidden, input and output public. No set-up, no proving key; "
    "the header is what a verifier needs.",
    "EZKL has smaller proofs, verification on a chain, and more operators.",
)

METRIC_LABELS: Final = {
    "setup_ms": "set-up",
    "prove_ms": "prove",
    "verify_ms": "verify",
    "proof_bytes": "proof",
    "key_bytes": "keys",
    "rss_bytes": "peak memory",
    "cpu_ms": "CPU time of proving",
}

COLUMNS: Final = (
    ("setup_ms", "setup ms"),
    ("prove_ms", "prove ms"),
    ("verify_ms", "verify ms"),
    ("proof_bytes", "proof B"),
    ("key_bytes", "key B"),
    ("rss_bytes", "peak MiB"),
    ("cpu_ms", "prove CPU s"),
)


def cache_directory() -> Path:
    """Returns the per-user cache directory for EZKL's reference strings and keys."""
    home = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(home) / "maxwell" / "ezkl"


def ezkl(python: Path, case: Case, folder: Path, cache: Path) -> dict[str, Any] | None:
    """Benchmarks EZKL on a case; returns None if it is too large or a phase fails."""
    if case.name in EZKL_TOO_LARGE:
        return None
    own = folder / case.name
    own.mkdir()
    model = own / "model.onnx"
    model.write_bytes(case.onnx())
    x = case.inputs(case.input[0]).reshape(-1)
    (own / "input.json").write_text(json.dumps({"input_data": [x.tolist()]}))
    side = REPOSITORY / "benches" / "harness" / "ezkl_side.py"
    done = subprocess.run(
        [python, side, model, own, cache], capture_output=True, text=True, check=False
    )
    sys.stderr.write(done.stderr)
    if done.returncode:
        raise SystemExit(f"ezkl: {case.name}: exit code {done.returncode}")
    results: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    if "failed" in results:
        note(f"ezkl: {case.name}: {results['failed']}")
        return None
    return _figures(results)


def _figures(peer: dict[str, Any]) -> dict[str, Any]:
    """Converts EZKL's measurements to Maxwell's metric names and units."""
    prove, setup, witness = peer["prove"], peer["setup"], peer["witness"]
    return {
        "setup_ms": setup["wall_s"] * 1e3,
        "prove_ms": (prove["wall_s"] + witness["wall_s"]) * 1e3,
        "cpu_ms": (prove["cpu_s"] + witness["cpu_s"]) * 1e3,
        "verify_ms": peer["verify"]["wall_s"] * 1e3,
        "proof_bytes": prove["proof_bytes"],
        "key_bytes": setup["pk_bytes"] + setup["vk_bytes"],
        "rss_bytes": max(prove["rss_bytes"], setup["rss_bytes"]),
        "setup_kept": bool(setup.get("kept", False)),
    }


def report(case: Case, mode: str, metrics: dict[str, Any], peer: dict[str, Any] | None) -> None:
    """Prints the results for one case and mode."""
    row = title(case.name) + ("" if mode == "plain" else ", hiding")
    for key, _ in COLUMNS:
        emit(
            f"proofs.beside_ezkl.{case.name}.{mode}.{key}",
            metrics[key],
            key.rpartition("_")[2],
            what=METRIC_LABELS[key],
            row=row,
            peer=None if peer is None else "ezkl",
            peer_value=None if peer is None else peer[key],
        )
    if peer is not None:
        times = peer["prove_ms"] / metrics["prove_ms"]
        emit(
            f"proofs.beside_ezkl.{case.name}.{mode}.share_of_ezkl",
            1 / times,
            "ratio",
            what="proving time relative to EZKL",
            row=row,
            target=1 / TIMES_FASTER_MIN,
            more={"times_faster": round(times), "setup_kept": peer["setup_kept"]},
        )


def table(results: list[dict[str, Any]]) -> str:
    """Formats all results as a text table."""
    head = ["case", "prover", *(title for _, title in COLUMNS), "prove, times"]
    rows = [head]
    for result in results:
        peer = result["ezkl"]
        if peer is not None:
            kept = "ezkl (setup kept)" if peer["setup_kept"] else "ezkl"
            rows.append([result["case"], kept, *_cells(peer), ""])
        for mode, metrics in result["ours"].items():
            times = "" if peer is None else f"{peer['prove_ms'] / metrics['prove_ms']:,.0f}"
            rows.append([result["case"], f"ours, {mode}", *_cells(metrics), times])
    widths = [max(len(row[i]) for row in rows) for i in range(len(head))]
    lines = ["  ".join(c.rjust(w) for c, w in zip(row, widths, strict=True)) for row in rows]
    return "\n".join([*lines, "", *CAVEATS])


def _cells(metrics: dict[str, Any]) -> list[str]:
    divisors = {"rss_bytes": 2**20, "cpu_ms": 1e3}
    values = [metrics[key] / divisors.get(key, 1) for key, _ in COLUMNS]
    return [f"{value:,.3g}" if value < 1_000 else f"{value:,.0f}" for value in values]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="one small case, for tests")
    parser.add_argument("--case", action="append", choices=[case.name for case in CASES])
    parser.add_argument("--profile", choices=MODES, help="run only this profile")
    parser.add_argument("--ezkl", type=Path, metavar="PYTHON", help="interpreter that has ezkl")
    parser.add_argument("--cache", type=Path, default=cache_directory(), help="EZKL's set-up cache")
    parser.add_argument("--out", type=Path, help="save all results as JSON, for plotting")
    return parser.parse_args()


def main() -> None:
    options = parse()
    emit_machine()
    on = machine()
    names = options.case or list(TARGETS)[: 1 if options.smoke else None]
    modes = [options.profile] if options.profile else list(MODES)
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as folder:
        for name in names:
            case = case_named(name)
            ours: dict[str, Any] = {}
            for mode in modes:
                note(f"proofs: {name}: {mode}")
                metrics = run_in_subprocess(name, mode, 1 if options.smoke else PROOFS)
                ours[mode] = metrics
            peer = None
            if options.ezkl is not None:
                note(f"proofs: {name}: ezkl")
                peer = ezkl(options.ezkl, case, Path(folder), options.cache)
            for mode, metrics in ours.items():
                report(case, mode, metrics, peer)
            results.append({"case": name, "ours": ours, "ezkl": peer})
            if options.out is not None:
                whole = {"machine": on, "left_out": CAVEATS, "results": results}
                text = json.dumps(whole, indent=1)
                options.out.write_text(text + "\n", encoding="utf-8")
    sys.stderr.write(table(results) + "\n")


if __name__ == "__main__":
    main()
