"""Benchmarks CLI startup latency with warm caches.

`maxwell run samples:hello.wasm` (a 0.5 ms program) should take at most five times as long as the
`wasmtime` PyPI package. Help, version and completion should take at most eight times as long as
`python -c pass`.

Commands run interleaved, with the module precompiled for both runtimes. Results are the median wall
time and CPU time, including children. The cold first run, which calibrates the machine and compiles
the module, has no target.

`python benches/startup.py [--smoke]`
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import wasmtime

from harness import SAMPLES, emit, note, parse_options, percentile

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    Way = tuple[Sequence[str], Mapping[str, str]]

RUNS = 30
RUN_TIMES_WASMTIME = 5
ANSWER_TIMES_PYTHON = 8
MAXWELL = (sys.executable, "-m", "maxwell")
PEER = """
import sys, wasmtime
engine = wasmtime.Engine()
linker = wasmtime.Linker(engine)
linker.define_wasi()
store = wasmtime.Store(engine)
wasi = wasmtime.WasiConfig()
wasi.argv = ["hello"]
wasi.inherit_stdout()
store.set_wasi(wasi)
instance = linker.instantiate(store, wasmtime.Module.deserialize_file(engine, sys.argv[1]))
try:
    instance.exports(store)["_start"](store)
except wasmtime.ExitTrap as end:
    sys.exit(end.code)
"""


def timed_ms(command: Sequence[str], variables: Mapping[str, str]) -> tuple[float, float]:
    """Runs a command; returns its wall time and the CPU time of it and its children."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    start = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True, env={**os.environ, **variables})
    wall = time.perf_counter() - start
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return wall * 1e3, cpu * 1e3


def medians_ms(commands: Mapping[str, Way], runs: int) -> dict[str, tuple[float, float]]:
    """Runs the commands interleaved and returns each one's median wall and CPU time."""
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
    for number in range(runs + 1):
        for name, way in commands.items():
            took = timed_ms(*way)
            if number:  # the first one warms the caches
                times[name].append(took)
    found: dict[str, tuple[float, float]] = {}
    for name, pairs in times.items():
        wall, cpu = (sorted(column) for column in zip(*pairs, strict=True))
        found[name] = percentile(wall, 50), percentile(cpu, 50)
    return found


def main() -> None:
    runs = 1 if parse_options(__doc__ or "").smoke else RUNS
    run = (*MAXWELL, "run", "samples:hello.wasm")
    with tempfile.TemporaryDirectory(prefix="maxwell-bench-") as cache:
        variables = {"MAXWELL_CACHE_DIR": cache}
        note("startup: first run, including calibration and compilation")
        wall, cpu = timed_ms(run, variables)
        what = "first run, including calibration"
        emit("startup_first_run", wall, "ms", what=what, more={"cpu_value": round(cpu)})
        compiled = Path(cache) / "hello.cwasm"
        engine = wasmtime.Engine()
        module = wasmtime.Module.from_file(engine, str(SAMPLES / "hello.wasm"))
        compiled.write_bytes(module.serialize())
        completion = {"_MAXWELL_COMPLETE": "bash_complete", "COMP_WORDS": "maxwell run --"}
        commands: dict[str, Way] = {
            "run": (run, variables),
            "wasmtime": ((sys.executable, "-c", PEER, str(compiled)), {}),
            "python": ((sys.executable, "-c", "pass"), {}),
            "version": ((*MAXWELL, "--version"), {}),
            "help": ((*MAXWELL, "--help"), {}),
            "completion": (MAXWELL, {**completion, "COMP_CWORD": "2"}),
        }
        note(f"startup: {runs} runs of each of {len(commands)} commands")
        found = medians_ms(commands, runs)
    words = {"version": "maxwell --version", "help": "maxwell --help", "completion": "completion"}
    for name, what in {"run": "maxwell run samples:hello.wasm", **words}.items():
        is_run = name == "run"
        peer = found["wasmtime" if is_run else "python"]
        emit(
            f"startup_{name}",
            found[name][0],
            "ms",
            what=what,
            times_peer=RUN_TIMES_WASMTIME if is_run else ANSWER_TIMES_PYTHON,
            peer="wasmtime (PyPI), precompiled module" if is_run else "python -c pass",
            peer_value=peer[0],
            more={"cpu_value": round(found[name][1]), "peer_cpu_value": round(peer[1])},
        )


if __name__ == "__main__":
    main()
