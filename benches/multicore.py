"""Measures the speed, billing accuracy and auction shares of two-core commands on a node."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from harness import emit, note, parse_options
from maxwell.client.temporary_node import LocalNode
from maxwell.config.schema import TEMPERATURE_LOG2_DEFAULT

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode

CPUS: Final = sorted(os.sched_getaffinity(0))[:2]
CORE_POWER_W: Final = 5
RUNS: Final = 5
SPEED_MIN: Final = 0.95

TIMER: Final = """
import os, resource, sys, time
os.environ["OPENBLAS_NUM_THREADS"] = "2"
os.environ.pop("MAKEFLAGS", None)
start = time.perf_counter()
assert os.waitpid(os.posix_spawnp(sys.argv[1], sys.argv[1:], os.environ), 0)[1] == 0
children = resource.getrusage(resource.RUSAGE_CHILDREN)
print([time.perf_counter() - start, sum(children[:2]) + time.process_time()], flush=True)
os._exit(0)
"""
"""Runs a command and prints its wall time and the kernel's CPU time for the whole tree."""
MATMUL: Final = """
import numpy, sys
matrix = numpy.ones((1000, 1000))
for _ in range(int(sys.argv[1])):
    matrix @ matrix
"""
PER_CPU_SPIN: Final = """
import collections, ctypes, json, os, sys, time
start, end = map(float, sys.argv[1:])
child, getcpu, used = os.fork(), ctypes.CDLL(None).sched_getcpu, collections.Counter()
last = time.thread_time()
while (now := time.monotonic()) < end:
    sum(range(2000))
    previous, last = last, time.thread_time()
    if now >= start:
        used[getcpu()] += last - previous
if child:
    os.wait()
print(json.dumps(used), flush=True)
"""
"""Spins in two processes, which print their CPU seconds per CPU within a time window."""


def write_c_project(directory: Path, objects: int) -> None:
    """Writes a Makefile that compiles one source file to `objects` object files."""
    body = "(int *a, int n) { int s = 0; while (n--) s += a[n] * a[s & 7] %"
    (directory / "unit.c").write_text(
        "".join(f"int f{n}{body} {n + 3}; return s; }}\n" for n in range(60))
    )
    targets = " ".join(f"{n}.o" for n in range(objects))
    (directory / "Makefile").write_text(f"all: {targets}\n%.o: unit.c\n\tcc -O2 -c $< -o $@\n")


def measure_speed(node: SyncNode, directory: Path, *, is_short: bool) -> None:
    """Alternates runs on an idle node with runs outside Maxwell."""
    write_c_project(directory, 2 if is_short else 16)
    for key, row, command in (
        ("make", "`make -j2`", ["make", "-srBj2"]),
        ("numpy", "numpy, two threads", [sys.executable, "-c", MATMUL, "1" if is_short else "100"]),
    ):
        note(f"multicore: {row}")
        argv = [sys.executable, "-IS", "-c", TIMER, *command]
        bare: list[float] = []
        ours: list[float] = []
        errors: list[float] = []
        for _ in range(1 if is_short else RUNS):
            bare.append(json.loads(subprocess.check_output(argv, cwd=directory))[0])
            job = node.submit(argv, cwd=directory, cores=len(CPUS), funds="1 kJ")
            billed_s = job.wait().energy_uj / 1e6 / CORE_POWER_W
            wall_s, cpu_s = json.loads(list(job.logs())[-1])
            ours.append(wall_s)
            errors.append(100 * abs(billed_s / cpu_s - 1))
        emit(
            f"multicore_time_{key}",
            median(ours),
            "s",
            what=f"run time of {row}",
            times_peer=round(1 / SPEED_MIN, 4),
            peer="without Maxwell",
            peer_value=median(bare),
        )
        what = f"largest billing error of {row}"
        emit(f"multicore_bill_{key}", max(errors), "%", what=what, target=2)


def measure_shares(node: SyncNode, kind: str, bids: tuple[float, ...], seconds: float) -> None:
    """Runs a two-core command that bids 2 against one competitor per core."""
    note(f"multicore: shares against a {kind} on each core, bids {bids}")
    target = "samples:spin.wasm" if kind == "module" else ["sh", "-c", "while :; do :; done"]
    rivals = [node.submit(target, funds="1 kJ", bid=bid) for bid in bids[: len(CPUS)]]
    start = time.monotonic() + min(1, seconds)
    argv = [sys.executable, "-I", "-c", PER_CPU_SPIN, str(start), str(start + seconds)]
    job = node.submit(argv, cores=len(CPUS), funds="1 kJ", bid=2.0)
    time.sleep(max(0, start - time.monotonic()))
    before = {process.name: process for process in node.processes()}
    time.sleep(seconds)
    after = {process.name: process for process in node.processes()}
    used = [json.loads(line) for line in job.logs()]
    # A new node fills its cores in order.
    for cpu, rival, bid in zip(CPUS, rivals, bids, strict=False):
        first, last = before[rival.name], after[rival.name]
        rival_s = (last.energy_uj - first.energy_uj) / 1e6 / CORE_POWER_W
        job_s = sum(worker.get(str(cpu), 0) for worker in used)
        share = job_s / max(1e-9, job_s + rival_s)
        expected = 1 / (1 + (bid / 2) ** (1 << TEMPERATURE_LOG2_DEFAULT))
        emit(
            f"multicore_share_{kind}_{bid:g}",
            100 * abs(share - expected) / min(expected, 1 - expected),
            "%",
            what="deviation of a core's smaller share from theory",
            row=f"bidding 2 against a {kind} that bids {bid:g}",
            target=10,
            more={
                "share": round(share, 4),
                "expected": round(expected, 4),
                "utilisation": round((job_s + rival_s) / seconds, 4),
            },
        )


def main() -> None:
    is_short = parse_options(__doc__ or "").smoke
    os.sched_setaffinity(0, CPUS)
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "node.toml")
        config.write_text(f'[node]\ncore_power = "{CORE_POWER_W} W"\n')
        options = [str(config), "--budget", "1 MJ"]
        with LocalNode(options) as node:
            measure_speed(node, Path(directory), is_short=is_short)
        for kind, bids in (("command", (2.0, 2.2)), ("module", (1.8, 2.0))):
            with LocalNode(options) as node:
                measure_shares(node, kind, bids, 0.3 if is_short else 8)


if __name__ == "__main__":
    main()
