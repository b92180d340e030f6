"""Measures how fast a default node starts agents, and what they cost it while they are idle.

Each agent is a small static program with a dollar limit. It makes one model call through the
gateway to a loopback mock provider, and then sleeps. Maxwell's processes are the daemon and its
descendants, except for the agents. Their memory is the proportional set size (`Pss` in
`smaps_rollup`). Requests alternate between this node and an empty one, and are timed in the Python
client, because the command line's startup would hide any difference.

`python benches/agents.py [--smoke] [--count N]`
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

import maxwell
from gateway import run_provider
from harness import emit, emit_machine, note
from node import cpu_s, daemon_pids

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode

COUNT: Final = 5_000
START_COUNT: Final = 500
FEW_COUNT: Final = 250
SOURCE: Final = Path(__file__).parent / "harness" / "idle_agent.c"
STARTING_MAX: Final = 50
"""The number of agents that may be submitted but not yet asleep."""
STALL_S: Final = 60.0
QUIET_S: Final = 15.0
"""The wait before measuring, in which the polling of the newest agents backs off."""
IDLE_S: Final = 60.0
REQUESTS: Final = 100
ENVIRONMENT: Final = {"PATH": "/usr/bin:/bin"}


def start_agents(node: SyncNode, program: Path, provider_url: str, count: int) -> None:
    """Starts `count` more agents, and waits until each has received its reply."""
    called = program.with_name("called")
    called.write_bytes(b"")
    env = ENVIRONMENT | {"OPENAI_BASE_URL": provider_url, "OPENAI_API_KEY": "fake"}

    def await_calls(calls: int) -> None:
        deadline = time.monotonic() + STALL_S
        while (done := called.stat().st_size) < calls:
            if time.monotonic() > deadline:
                reasons = {process.reason for process in node.processes(ended=True)}
                raise RuntimeError(f"only {done:,} agents made their call: {reasons - {None}}")
            time.sleep(0.01)

    for number in range(count):
        await_calls(number - STARTING_MAX)
        node.submit([str(program)], cwd=program.parent, env=env, spend_max="1 USD")
    await_calls(count)


def measure_start(program: Path, provider_url: str, count: int) -> None:
    """Times the start of agents on a new default node, and on one that never lacks credits."""

    def start_s(power: str | None) -> float:
        with maxwell.local_node(power=power) as node:
            begin = time.monotonic()
            start_agents(node, program, provider_url, count)
            return time.monotonic() - begin

    emit(
        "agents_start",
        start_s(None),
        "s",
        what=f"starting {count:,} agents on a new node, until each has its first reply",
        peer="a node with `--power 10kW`",
        peer_value=start_s("10 kW"),
        times_peer=2,
    )


def maxwell_pids(root: int, program: Path) -> list[int]:
    """Returns a process and its descendants, except for those that run `program`."""
    if Path(f"/proc/{root}/exe").resolve() == program:
        return []
    lists = (path.read_text() for path in Path(f"/proc/{root}/task").glob("*/children"))
    children = [int(word) for text in lists for word in text.split()]
    return [root, *(pid for child in children for pid in maxwell_pids(child, program))]


def pss_mib(pids: list[int]) -> float:
    """Returns the total proportional set size of processes."""
    texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return sum(int(text.partition("\nPss:")[2].split()[0]) for text in texts) / 1_024


def process_groups(node: SyncNode, program: Path) -> dict[str, list[int]]:
    """Returns Maxwell's processes by role."""
    named = daemon_pids(node)
    groups: defaultdict[str, list[int]] = defaultdict(list)
    roles = {pid: name.split()[0] for name, pid in named.items()}
    for pid in maxwell_pids(named["engine"], program):
        groups[roles.get(pid, "other")].append(pid)
    return groups


def measure_cpu(
    key: str, groups: dict[str, list[int]], count: int, *, target: int, smoke: bool
) -> None:
    """Measures the CPU time of Maxwell's processes, once the agents are idle."""
    time.sleep(0 if smoke else QUIET_S)
    before, begin = {name: cpu_s(group) for name, group in groups.items()}, time.monotonic()
    time.sleep(0.1 if smoke else IDLE_S)
    took_s = time.monotonic() - begin
    shares = {name: 100 * (cpu_s(groups[name]) - s) / took_s for name, s in before.items()}
    emit(
        key,
        sum(shares.values()),
        "%",
        what=f"Maxwell's share of one core, with {count:,} idle agents",
        target=target,
        more={"percent": {name: round(share, 2) for name, share in shares.items()}},
    )


def measure_memory(groups: dict[str, list[int]], count: int) -> None:
    """Measures the memory of Maxwell's processes."""
    processes = sum(map(len, groups.values()))
    sizes = {name: pss_mib(group) for name, group in groups.items()}
    emit(
        "agents_memory",
        sum(sizes.values()) / count,
        "MiB",
        what=f"Maxwell's memory per agent, with {count:,} idle agents",
        target=0.5,
        more={"mib": {name: round(mib, 1) for name, mib in sizes.items()}, "processes": processes},
    )


def time_requests(node: SyncNode) -> tuple[float, float]:
    """Returns the milliseconds that the requests of `maxwell submit` and `ps NAME` take."""
    begin = time.perf_counter()
    job = node.submit(["sleep", "60"], env=ENVIRONMENT, energy_max="20 J")
    job.info()  # `maxwell submit` asks for the job's warnings.
    submit_ms = (time.perf_counter() - begin) * 1_000
    time.sleep(0.05)
    begin = time.perf_counter()
    job.info()
    ps_ms = (time.perf_counter() - begin) * 1_000
    job.kill()
    job.wait()
    return submit_ms, ps_ms


def measure_requests(node: SyncNode, count: int, requests: int) -> None:
    """Compares requests for one job with the same requests to an empty node."""
    with maxwell.local_node() as empty:
        rounds = [(time_requests(node), time_requests(empty)) for _ in range(requests)]
    for index, (key, what) in enumerate((("submit", "submitting"), ("ps", "`ps` for"))):
        emit(
            f"agents_{key}",
            median(full[index] for full, _ in rounds),
            "ms",
            what=f"{what} one job among {count:,} idle agents, median",
            peer="an empty node",
            peer_value=median(baseline[index] for _, baseline in rounds),
            times_peer=2,
        )


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--count", type=int, default=COUNT, help="number of agents")
    options = parser.parse_args()
    count, smoke = 3 if options.smoke else options.count, options.smoke
    emit_machine()
    spawn = multiprocessing.get_context("spawn")
    receiver, sender = spawn.Pipe(duplex=False)
    spawn.Process(target=run_provider, args=(sender,), daemon=True).start()
    provider_url = f"http://127.0.0.1:{receiver.recv()}/v1"
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        program = Path(os.path.realpath(directory)) / "agent"
        subprocess.run(["cc", "-static", "-O2", "-o", program, SOURCE], check=True)
        measure_start(program, provider_url, min(count, START_COUNT))
        node, started = stack.enter_context(maxwell.local_node()), 0
        few = min(count, FEW_COUNT)
        for key, total, target in (("agents_cpu_few", few, 2), ("agents_cpu", count, 5)):
            note(f"measuring {total:,} idle agents")
            start_agents(node, program, provider_url, total - started)
            measure_cpu(key, process_groups(node, program), total, target=target, smoke=smoke)
            started = total
        measure_memory(process_groups(node, program), count)
        note("timing requests")
        measure_requests(node, count, 2 if smoke else REQUESTS)
        statuses = node.processes()
        assert len(statuses) == count, "an agent has exited"
        assert all(status.models for status in statuses), "a call bypassed the gateway"


if __name__ == "__main__":
    main()
