"""Measures what the model calls of remote agents cost the node that has their account.

Of three default nodes, `a` has the account and is drained. The others run one batch with a dollar
total, whose agents each call a mock provider about every 10 s. No job starts or ends during the
measurement. CPU time is that of all of `a`'s processes, including what they use when idle. Writes
are those of all nodes to the cluster's JetStream bucket, including heartbeats. The one write
that reserves the credits for a job's restart belongs to its start, even if the account's income
delays it.

`python benches/remote_agents.py [--smoke] [--agents N] [--seconds S]`
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import nats
from msgspec.structs import replace

from cluster_scale import wait_until
from harness import emit, emit_machine, note
from harness.crowd import Plan
from maxwell.cluster.core.row_versions import decode_job
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.transport.jetstream import BUCKET, SUBJECTS
from maxwell.cluster.transport.local_nats_server import LocalServer
from node_loss import NAMES, STEPS, Node
from rate_limits import mock_and_crowd

if TYPE_CHECKING:
    from nats.aio.msg import Msg

WRITES_MAX: Final = 0.2
START: Final = "start of a job"


class Cost(NamedTuple):
    """The costs of a call. `idle_ms` is the part of `cpu_ms` that a node without jobs uses too."""

    cpu_ms: float
    idle_ms: float
    writes: float
    start_writes: float


def cpu_ms(pid: int) -> float:
    """Returns the CPU time of a process and its living descendants."""
    with suppress(OSError):
        listings = Path(f"/proc/{pid}/task").glob("*/children")
        children = [int(child) for one in listings for child in one.read_text().split()]
        return time.clock_gettime_ns((~pid << 3) | 2) / 1e6 + sum(map(cpu_ms, children))
    return 0


async def count_writes(url: str, duration_s: float) -> Counter[str]:
    """Counts the writes to the bucket, by the kind of their key, or as `START`."""
    writes, rows = Counter[str](), dict[str, JobRow]()

    async def count(message: Msg) -> None:
        key = message.subject.removeprefix(SUBJECTS)
        kind, before = key.partition(".")[0], rows.pop(key, None)
        if before and message.data and (row := decode_job(message.data)).grants:
            kind = START if replace(row, grants=()) == before else kind
        writes[kind] += 1

    async with await nats.connect(url) as client:
        watcher = await (await client.jetstream().key_value(BUCKET)).watch("job.*")
        while entry := await watcher.updates():
            if entry.value and not (row := decode_job(entry.value)).grants:
                rows[entry.key] = row
        await watcher.stop()
        await client.subscribe(f"{SUBJECTS}>", cb=count)
        await asyncio.sleep(duration_s)
    return writes


def measure(count: int, period_s: float, duration_s: float) -> Cost:
    """Runs `count` agents on a new cluster."""
    with mock_and_crowd("openai", round(period_s * 200)) as (_, crowd):

        def lines(name: str) -> int:
            return (crowd.directory / name).read_text().count("\n")

        (crowd.directory / "carried").mkdir()
        url = crowd.enter_context(LocalServer(crowd.directory / "nats")).url
        home, *_ = [Node(crowd, name, url) for name in NAMES]
        wait_until("all are up", lambda: home.states() == dict.fromkeys(NAMES, "up"))
        home.run("node", "drain", NAMES[0])
        time.sleep(period_s / 10)
        idle_ms = cpu_ms(home.pid)
        time.sleep(duration_s / 5)
        idle_ms = 5 * (cpu_ms(home.pid) - idle_ms)

        plan = Plan([STEPS] * count, "light", 0.8 * period_s, True, request={"max_tokens": 400})
        terms = ["--count", str(count), "--parallel", str(count), "--carry", "--restart", "lost"]
        terms += ["--name", "agents", "--total-spend-max", f"{10 * count}USD"]
        shell = ["sh", "-c", 'cd "$0" && exec "$@"', str(crowd.directory)]
        home.run("submit", *terms, "--", *shell, *crowd.command("agents", plan))
        crowd.callback(home.run, "kill", "agents", check=False)
        while (ready := lines("ready")) < count:  # A core takes a job only once the last sleeps.
            wait_until("another agent has started", lambda: lines("ready") > ready)
        crowd.release()
        wait_until("all have leases", lambda: lines("calls") >= 2.5 * count)

        note(f"the account is on process {home.pid}")
        used_ms, calls = cpu_ms(home.pid), lines("calls")
        writes = asyncio.run(count_writes(url, duration_s))
        used_ms, calls = cpu_ms(home.pid) - used_ms, lines("calls") - calls
        note(f"{calls} calls, {used_ms:.0f} ms ({idle_ms:.0f} ms when idle), writes {dict(writes)}")
        pids = (crowd.directory / "ready").read_text().split()
        if len(pids) != count or not all(Path("/proc", pid).exists() for pid in pids):
            raise RuntimeError(f"an agent has ended:\n{home.run('why', 'agents')}")
    start_writes = writes.pop(START, 0)
    return Cost(*(total / calls for total in (used_ms, idle_ms, writes.total(), start_writes)))


def main() -> None:
    """Prints the costs of a call."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--agents", type=int, default=150)
    parser.add_argument("--seconds", type=float, default=20, help="how long to measure")
    options = parser.parse_args()
    size = (2, 0.1, 2) if options.smoke else (options.agents, 10, options.seconds)
    emit_machine()
    ours = measure(*size)
    emit(
        "remote_agents.cpu",
        ours.cpu_ms,
        "ms",
        what="CPU time of the account's node per call",
    )
    emit(
        "remote_agents.cpu_above_idle",
        ours.cpu_ms - ours.idle_ms,
        "ms",
        what="the same, less the CPU time of an idle node",
    )
    emit(
        "remote_agents.writes",
        ours.writes,
        "writes",
        what="replicated writes per call, apart from jobs' starts",
        target=WRITES_MAX,
    )
    emit(
        "remote_agents.start_writes",
        ours.start_writes,
        "writes",
        what="further writes per call that completed a job's start",
    )


if __name__ == "__main__":
    main()
