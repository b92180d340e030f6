"""Runs benchmarks and saves their results.

Usage: `python benches [NAME…] [--smoke] [--out FILE] [-- ARG…]`

By default, runs `BENCHES` except `BY_NAME_ONLY`, most important first, in about 15 minutes plus
Rust compilation. Benchmarks not started within `START_DEADLINE_S` are skipped and listed. A
successful benchmark replaces its results in `docs/measurements/bench.jsonl`, the source of the
manual's tables; a failed one keeps its old results and does not stop the run. `--smoke` saves
nothing without `--out`. Arguments after `--` go to each benchmark.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from harness import REPOSITORY, machine, note

RESULTS_FILE: Final = REPOSITORY / "docs" / "measurements" / "bench.jsonl"

BENCHES: Final = (
    "startup",
    "command",
    "node",
    "agents",
    "active_agents",
    "call_cost",
    "rate_limits",
    "real_agents",
    "evaluation",
    "escalation",
    "daily_dollars",
    "pick",
    "local_models",
    "call_replay",
    "discounts",
    "multicore",
    "schedulers",
    "microvm",
    "sandboxes",
    "batch",
    "large_batch",
    "books",
    "grants",
    "cluster",
    "cluster_scale",
    "cluster_simulation",
    "node_loss",
    "remote_agents",
    "gateway",
    "market_cost",
    "market/decision",
    "kernel/sandbox",
    "receipts",
    "heat_cost",
    "information",
    "secret_vectors",
    "metering",
    "erasure",
    "streams",
    "wakeup",
    "proofs",
    "proofs/proofs",
    "onnx_agreement",
    "transformer_proofs",
    "transformer_accuracy",
    "verifier_page",
    "heat_scenarios",
)
"""Python benchmarks in this directory, and Rust benchmarks as `crate/name`.

Excludes `scientist_vs_leech` and `proofs_vs_ezkl`, because `make lab` and `make bench-ezkl` write
separate tables.
"""

BY_NAME_ONLY: Final = {
    "active_agents",
    "call_cost",
    "call_replay",
    "discounts",
    "cluster_scale",
    "cluster_simulation",
    "node_loss",
    "remote_agents",
    "evaluation",
    "escalation",
    "daily_dollars",
    "heat_scenarios",
    "large_batch",
    "local_models",
    "metering",
    "microvm",
    "pick",
    "sandboxes",
    "rate_limits",
    "real_agents",
    "schedulers",
    "transformer_accuracy",
    "transformer_proofs",
    "verifier_page",
}
"""Skipped by default: `heat_scenarios` is machine-independent, and the others are slow."""

START_DEADLINE_S: Final = 12 * 60


def command_of(name: str) -> list[str]:
    """Returns the command line that runs a benchmark."""
    crate, slash, file = name.partition("/")
    if not slash:
        return [sys.executable, str(REPOSITORY / "benches" / f"{name}.py")]
    cargo = ["cargo", "bench", "--locked", "--quiet"]
    return [*cargo, "--package", f"maxwell-{crate}", "--bench", file, "--"]


def compile_first(names: list[str]) -> None:
    """Builds the Rust benchmarks up front. Build errors are reported when each one runs."""
    for name in names:
        if "/" in name:
            note(f"compiling {name}; the first build takes several minutes")
            subprocess.run([*command_of(name)[:-1], "--no-run"], cwd=REPOSITORY, check=False)


def run(name: str, extra_args: list[str], *, smoke: bool) -> list[dict[str, Any]] | None:
    """Runs a benchmark, echoing its output; returns the results, or None on failure."""
    of = {"of": name}
    selection = f"'{name} -- {' '.join(extra_args)}'" if extra_args else name
    first: dict[str, Any] = of | machine() | {"command": f"make bench BENCH={selection}"}
    lines, start = [first], time.monotonic()
    with subprocess.Popen(
        [*command_of(name), *extra_args, *(["--smoke"] if smoke else [])],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        text=True,
    ) as child:
        assert child.stdout is not None
        for text in child.stdout:
            print(text, end="", flush=True)
            line: dict[str, Any] = json.loads(text)
            if line["bench"] != "machine":
                lines.append(of | line)
    if child.returncode:
        note(f"{name} failed with exit code {child.returncode}; keeping its previous results")
        return None
    first["took_s"] = round(time.monotonic() - start)
    note(f"{name} took {first['took_s']} s")
    return lines


def save_results(name: str, lines: list[dict[str, Any]], file: Path) -> None:
    """Atomically replaces a benchmark's results in `file`."""
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    previous = [json.loads(line) for line in text.splitlines()]
    order = {one: place for place, one in enumerate(BENCHES)}
    merged = [line for line in previous if line["of"] != name] + lines
    merged.sort(key=lambda line: order.get(line["of"], len(order)))
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_suffix(".new")
    text = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in merged)
    temporary.write_text(text, encoding="utf-8")
    os.replace(temporary, file)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benches", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(BENCHES))
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--out", type=Path, help="save the results to this file")
    own, extra_args = sys.argv[1:], list[str]()
    if "--" in own:
        own, extra_args = own[: own.index("--")], own[own.index("--") + 1 :]
    options = parser.parse_args(own)
    unknown = [name for name in options.names if name not in BENCHES]
    if unknown:
        parser.error(f"unknown benchmark: {', '.join(unknown)}; choose from {', '.join(BENCHES)}")
    file: Path | None = options.out or (None if options.smoke else RESULTS_FILE)
    names: list[str] = options.names or [name for name in BENCHES if name not in BY_NAME_ONLY]
    compile_first(names)
    failed, skipped = list[str](), list[str]()
    start = time.monotonic()
    for name in names:
        if not options.names and time.monotonic() - start > START_DEADLINE_S:
            skipped.append(name)
            continue
        lines = run(name, extra_args, smoke=options.smoke)
        if lines is None:
            failed.append(name)
        elif file is not None:
            save_results(name, lines, file)
    if skipped:
        note(
            f"skipped {', '.join(skipped)} for lack of time: make bench BENCH='{' '.join(skipped)}'"
        )
    if failed:
        sys.exit(f"bench: failed: {', '.join(failed)}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
