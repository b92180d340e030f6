"""Measures how well a node's freezer uses and shares two cores, and bills for them.

A command with `--cores 2` runs alone. Then six jobs of uneven length alternately compute and sleep;
each figure is the median of five runs, alternating with Linux's scheduler. Finally three busy jobs
compete for eight seconds. Commands report their own CPU time.
"""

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

Bidders = tuple[tuple[int, float], ...]
"""The cores and the bid of each job. No cores means a Wasm module."""
SHARES: Final[tuple[tuple[str, str, Bidders], ...]] = (
    ("equal", "three equal commands", ((1, 2), (1, 2), (1, 2))),
    ("unequal", "a two-core command and two others", ((2, 2.4), (1, 2), (1, 1.8))),
    ("modules", "a two-core command and two modules", ((2, 2), (0, 1.8), (0, 2))),
)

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
SPIN: Final = """
import os, sys, time
start, end, processes = map(float, sys.argv[1:])
child, before = processes > 1 and os.fork(), 0
while (now := time.monotonic()) < end:
    if now < start:
        before = time.process_time()
if child:
    os.wait()
print(time.process_time() - before, flush=True)
"""
"""Spins in one or two processes, which print their CPU seconds within a time window."""
PHASES: Final = """
import random, sys, time
start, seed, work_s, phase_s = map(float, sys.argv[1:])
draw = random.Random(seed).uniform
time.sleep(max(0, start - time.monotonic()))
end_s = time.process_time() + work_s
while (now_s := time.process_time()) < end_s:
    until_s = min(end_s, now_s + draw(0, 2 * phase_s))
    while time.process_time() < until_s:
        sum(range(1000))
    time.sleep(draw(0, phase_s))
print(time.monotonic() - start, flush=True)
"""
"""Alternately computes and sleeps from a common start, and prints when it has finished."""
WORK_S: Final = (1.6, 0.3, 1.2, 0.2, 0.8, 0.4)
"""The CPU time of each job in the makespan benchmark."""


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


def measure_makespan(node: SyncNode, phase_ms: int, *, is_short: bool) -> None:
    """Alternates runs of jobs of uneven length on the node with runs under Linux's scheduler."""
    note(f"multicore: makespan with phases of {phase_ms} ms")

    def commands() -> list[list[str]]:
        start, scale = time.monotonic() + 0.5, 0.02 if is_short else 1
        return [
            [
                sys.executable,
                "-IS",
                "-c",
                PHASES,
                *map(str, (start, seed, s * scale, phase_ms / 1e3)),
            ]
            for seed, s in enumerate(WORK_S)
        ]

    bare: list[float] = []
    ours: list[float] = []
    for _ in range(1 if is_short else RUNS):
        processes = [subprocess.Popen(argv, stdout=subprocess.PIPE) for argv in commands()]
        bare.append(max(float(process.communicate()[0]) for process in processes))
        jobs = [node.submit(argv, funds="1 kJ") for argv in commands()]
        for job in jobs:
            job.wait()
        ours.append(max(float(line) for job in jobs for line in job.logs()))
    emit(
        f"multicore_makespan_{phase_ms}",
        median(ours),
        "s",
        what=f"makespan of {len(WORK_S)} uneven jobs that compute {phase_ms} ms between sleeps",
        times_peer=1.1,
        peer="Linux's scheduler",
        peer_value=median(bare),
    )


def measure_shares(node: SyncNode, key: str, row: str, bidders: Bidders, seconds: float) -> None:
    """Runs busy bidders, none of which is entitled to more cores than it can use."""
    note(f"multicore: shares of {row}")
    start = time.monotonic() + min(1, seconds)
    window = str(start), str(start + seconds)
    spin = [sys.executable, "-IS", "-c", SPIN, *window]
    jobs = [
        node.submit([*spin, str(cores)], cores=cores, funds="1 kJ", bid=bid)
        if cores
        else node.submit("samples:spin.wasm", funds="1 kJ", bid=bid)
        for cores, bid in bidders
    ]
    time.sleep(max(0, start - time.monotonic()))
    before = {process.name: process.energy_uj for process in node.processes()}
    time.sleep(seconds)
    after = {process.name: process.energy_uj for process in node.processes(ended=True)}
    used_s = [
        sum(map(float, job.logs()))
        if cores
        else (after[job.name] - before[job.name]) / 1e6 / CORE_POWER_W
        for job, (cores, _) in zip(jobs, bidders, strict=True)
    ]
    rates = [bid ** (1 << TEMPERATURE_LOG2_DEFAULT) for _, bid in bidders]
    total_s = max(1e-9, sum(used_s))
    ratios = [s / total_s / (rate / sum(rates)) for s, rate in zip(used_s, rates, strict=True)]
    emit(
        f"multicore_share_{key}",
        100 * (max(ratios) - min(ratios)),
        "%",
        what="spread of CPU time relative to each bidder's share in theory",
        row=row,
        target=10,
        more={"utilisation": round(total_s / seconds / len(CPUS), 4)},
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
            for phase_ms in (100,) if is_short else (100, 10):
                measure_makespan(node, phase_ms, is_short=is_short)
        for key, row, bidders in SHARES:
            with LocalNode(options) as node:
                measure_shares(node, key, row, bidders, 0.3 if is_short else 8)


if __name__ == "__main__":
    main()
