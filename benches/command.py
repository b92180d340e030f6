"""Benchmarks the CPU, startup and supervision overhead of a budgeted Linux command.

The targets are at most 2 % extra CPU time and a startup delay of at most 20 Python startups. GNU
`timeout`, which supervises one process without metering, is shown for comparison.

CPU overhead is the ratio of median CPU times for a fixed hashing workload, alternating with and
without Maxwell. Startup delay is the median extra wall time of `true`, interleaved with `python -c
pass`. Supervisor CPU usage is measured with 300 sleeping processes on each available meter.
Supervision memory is the PSS of the fork server and the supervisors, divided by 50 sleeping jobs.

An overhead above the target but below that of `timeout`, which is only noise, is inconclusive.

`python benches/command.py [--smoke]`
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, cast

from harness import emit, note, parse_options
from maxwell.runtimes.command.cgroups import METERS
from maxwell.runtimes.command.fork_client import ForkClient
from maxwell.runtimes.command.handle import NO_CEILING_NS, SupervisorHandle
from maxwell.runtimes.command.process_tree import parent_pid

if TYPE_CHECKING:
    from collections.abc import Sequence

RUNS = 21
ADDED_PERCENT = 2
START_TIMES_PYTHON = 20
SUPERVISION_MIB = 3
MAXWELL = (sys.executable, "-m", "maxwell", "run", "--budget", "100kJ", "--")
PEER = ("timeout", "1000")
PYTHON = (sys.executable, "-c", "pass")
WORK = """
import hashlib, sys, time
data = bytes(1 << 20)
for _ in range(int(sys.argv[1])):
    hashlib.sha256(data).digest()
print(time.process_time_ns())
"""
SPAWN_SLEEPERS = """
import os, sys, time
for _ in range(int(sys.argv[1])):
    if os.fork() == 0:
        time.sleep(1000)
time.sleep(float(sys.argv[2]))
os.killpg(0, 9)
"""


def cpu_ms(before: Sequence[str], mebibytes: int) -> float:
    """Returns the hashing workload's self-reported CPU time under the given wrapper."""
    argv = [*before, sys.executable, "-S", "-c", WORK, str(mebibytes)]
    done = subprocess.run(argv, check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    return int(done.stdout) / 1e6


def wall_ms(command: Sequence[str]) -> float:
    """Returns a command's wall time."""
    start = time.perf_counter()
    subprocess.run(command, check=True, stderr=subprocess.DEVNULL)
    return (time.perf_counter() - start) * 1e3


def supervisor_cpu_percent(meter: str, processes: int, seconds: float) -> float:
    """Returns the supervisor's CPU usage, in % of a core, for sleeping processes."""
    keeping = SupervisorHandle()
    argv = [sys.executable, "-S", "-c", SPAWN_SLEEPERS, str(processes), str(seconds)]
    keeping.prepare(["setsid", *argv], meter=meter)
    first = last = (0, 0)
    is_over = False
    while not (is_over or keeping.closed):
        for report in keeping.read():
            match report:
                case ("ready", *_):
                    keeping.allow(1 << 60, 1 << 59)
                case ("used", int(), int(), int(alive), int(own_ns)):
                    keeping.allow(1 << 60, 1 << 59)
                    if alive > processes:  # All children have started.
                        last = (time.monotonic_ns(), own_ns)
                        first = first if first[0] else last
                case ("gone", *_):
                    is_over = True
                case _:
                    pass
    keeping.close()
    return 100 * (last[1] - first[1]) / max(1, last[0] - first[0])


def supervision_mib(jobs: int, seconds: float) -> float:
    """Returns the supervision memory per sleeping job, started as in a fleet or node."""
    commands: set[int] = set()
    with ExitStack() as stack, open(os.devnull, "rb") as stdin:
        client = ForkClient()
        stack.callback(client.close)
        for count in range(jobs):
            supervisor = client.spawn("/", stdin.fileno())
            stack.callback(supervisor.close)
            supervisor.prepare(["sleep", "1000"], environ=os.environ, is_held=True)
            while len(commands) == count:
                assert not supervisor.closed
                commands |= {cast("int", r[1]) for r in supervisor.read() if r[0] == "ready"}
            supervisor.allow(1 << 60, 0)
        time.sleep(seconds)
        supervisors = {parent_pid(pid) or 0 for pid in commands}
        servers = {parent_pid(pid) or 0 for pid in supervisors}
        return sum(map(pss_kib, supervisors | servers)) / jobs / 1_024


def pss_kib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0])


def meter_available(meter: str) -> bool:
    """Returns whether the current user can use this metering backend."""
    if meter == METERS[-1]:
        return True
    supervisor = SupervisorHandle()
    supervisor.prepare(["true"], meter=meter)
    supervisor.allow(NO_CEILING_NS, 0)
    while not supervisor.closed:
        supervisor.read()
    supervisor.close()
    return supervisor.cgroup is not None


def main() -> None:
    is_short = parse_options(__doc__ or "").smoke
    runs = 1 if is_short else RUNS
    os.environ.pop("MAXWELL_METER", None)
    note(f"command: {runs} runs each with and without Maxwell")
    alone: list[float] = []
    metered: list[float] = []
    watched: list[float] = []
    for _ in range(runs):
        alone.append(cpu_ms((), 5 if is_short else 500))
        metered.append(cpu_ms(MAXWELL, 5 if is_short else 500))
        watched.append(cpu_ms(PEER, 5 if is_short else 500))
    emit(
        "command_cpu_added",
        100 * (median(metered) / median(alone) - 1),
        "%",
        what="CPU overhead",
        target=None if is_short else ADDED_PERCENT,
        peer="timeout",
        peer_value=100 * (median(watched) / median(alone) - 1),
    )
    note(f"command: {runs} starts each with and without Maxwell")
    commands = [["true"], [*MAXWELL, "true"], [*PEER, "true"], PYTHON]
    wall_ms(commands[1])
    starts = [[wall_ms(way) for way in commands] for _ in range(runs)]
    bare, ours, peer, python = (median(column) for column in zip(*starts, strict=True))
    emit(
        "command_start_added",
        ours - bare,
        "ms",
        what="added start-up time",
        times_peer=None if is_short else START_TIMES_PYTHON,
        peer="python -c pass",
        peer_value=python,
        more={"timeout_ms": round(peer - bare, 2)},
    )
    emit(
        "command_supervision_memory",
        supervision_mib(2, 0) if is_short else supervision_mib(50, 5),
        "MiB",
        what="supervision memory per sleeping job",
        target=None if is_short else SUPERVISION_MIB,
    )
    for meter in filter(meter_available, METERS):
        note(f"command: supervisor CPU usage, {meter}")
        processes, seconds = (3, 0.5) if is_short else (300, 5)
        share = supervisor_cpu_percent(meter, processes, seconds)
        what = f"supervisor CPU usage, {processes} sleeping processes, {meter}"
        emit(f"command_keeper_{meter.replace('-', '_')}", share, "%", what=what)


if __name__ == "__main__":
    main()
