"""Measures how NATS traffic grows from 10 to 40 nodes, and the memory that queued jobs need.

All nodes are real daemons with one cell, on one machine with one NATS server. Traffic is the sum of
the server's `in_bytes` and `out_bytes` counters, which exclude subjects and protocol framing. The
load per node is constant: every tenth node submits a batch of short jobs, ten at a time. A
measurement ends when all bills are paid.

One node then queues a million jobs as ten batches. Memory is the resident size of a node's engine,
API process and cell.

`python benches/cluster_scale.py [--smoke]`
"""

from __future__ import annotations

import json
import mmap
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import emit, note, parse_options
from maxwell.batch.quotas import PORTABLE_COUNT_MAX
from maxwell.client.temporary_node import LocalNode
from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.cluster.node_api_models import nodes as list_nodes
from maxwell.cluster.transport.local_nats_server import LocalServer
from node import daemon_pids

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.client.sync import SyncNode

GROWTH_MAX: Final = 1.5
QUEUE_MIB_MAX: Final = 50
QUEUED_JOBS: Final = 1_000_000
NODES_PER_BATCH: Final = 10
TIMEOUT_S: Final = 180


class Plan(NamedTuple):
    """The size of a run."""

    sizes: tuple[int, int]
    batch_jobs: int
    idle_s: float


FULL: Final = Plan((10, 40), 200, 5 * HEARTBEAT_MS / 1e3)
SMOKE: Final = Plan((2, 3), 10, HEARTBEAT_MS / 1e3)


class Traffic(NamedTuple):
    """The measurements at one cluster size."""

    idle_bytes_per_s: float
    job_bytes: float
    raw_job_bytes: float
    remote_share: float


def wait_until(what: str, check: Callable[[], bool]) -> None:
    """Polls a condition, and fails after `TIMEOUT_S`."""
    end = time.monotonic() + TIMEOUT_S
    while not check():
        assert time.monotonic() < end, f"timed out until {what}"
        time.sleep(0.25)


def server_bytes(directory: Path) -> int:
    """Returns the bytes that the NATS server with this data directory has received and sent."""
    url: str = json.loads(next(directory.glob("*.ports")).read_text())["monitoring"][0]
    with closing(HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request("GET", "/varz")
        counters = json.load(connection.getresponse())
    return counters["in_bytes"] + counters["out_bytes"]


def run_batches(homes: list[SyncNode], count: int) -> None:
    """Runs one batch on each home node, and waits until its bills are paid."""
    stem = f"run{time.monotonic_ns() % 10**6:06}"

    def run(index: int) -> None:
        home = homes[index]
        status = home.submit(
            "samples:hello.wasm",
            name=f"{stem}n{index}",
            funds="100 mJ",
            count=count,
            parallel=NODES_PER_BATCH,
        ).wait()
        assert status.batch, status
        assert status.batch.succeeded == count, status
        wait_until("the bills are paid", lambda: not home.supply().granted_credits)

    with ThreadPoolExecutor(len(homes)) as pool:
        list(pool.map(run, range(len(homes))))


def measure_traffic(nodes: list[SyncNode], server: Path, plan: Plan) -> Traffic:
    """Measures an idle cluster, and then a busy one."""

    def is_complete() -> bool:
        return sum(node.state == "up" for node in nodes[0].ask(list_nodes())) == len(nodes)

    def metered(work: Callable[[], None]) -> tuple[int, float]:
        before, start = server_bytes(server), time.monotonic()
        work()
        return server_bytes(server) - before, time.monotonic() - start

    def remote_exits() -> int:
        return sum(node.info().ended for node in nodes if node not in homes)

    homes = nodes[::NODES_PER_BATCH]
    wait_until("all nodes are up", is_complete)
    run_batches(homes, max(2, plan.batch_jobs // 5))  # Nodes compile the module.
    time.sleep(plan.idle_s / 4)
    idle_bytes, idle_s = metered(lambda: time.sleep(plan.idle_s))
    exits, jobs = remote_exits(), len(homes) * plan.batch_jobs
    busy_bytes, busy_s = metered(lambda: run_batches(homes, plan.batch_jobs))
    assert is_complete(), "a node lost its lease during the measurement"
    traffic = Traffic(
        idle_bytes_per_s=idle_bytes / idle_s / len(nodes),
        job_bytes=(busy_bytes - idle_bytes / idle_s * busy_s) / jobs,
        raw_job_bytes=busy_bytes / jobs,
        remote_share=(remote_exits() - exits) / jobs,
    )
    note(f"{len(nodes)} nodes ran {jobs} jobs in {busy_s:.0f} s: {traffic}")
    return traffic


def measure_queue_mib(nodes: list[SyncNode], plan: Plan) -> float:
    """Queues a million jobs, and returns the largest growth in memory of any node."""
    pids = [daemon_pids(node).values() for node in nodes]

    def pages() -> list[int]:
        return [
            sum(int(Path(f"/proc/{p}/statm").read_text().split()[1]) for p in of) for of in pids
        ]

    before, growth = pages(), 0
    batches = [
        nodes[0].submit(
            "samples:sleeper.wasm",
            args=["1000000"],
            funds="20 J",
            count=PORTABLE_COUNT_MAX,
            parallel=min(len(nodes), NODES_PER_BATCH),
        )
        for _ in range(QUEUED_JOBS // PORTABLE_COUNT_MAX)
    ]
    for _ in range(10):
        time.sleep(plan.idle_s / 20)
        growth = max(growth, *(now - then for now, then in zip(pages(), before, strict=True)))
    progress = [batch.info().batch for batch in batches]
    assert sum(p.queued + p.active for p in progress if p) == QUEUED_JOBS, progress
    return growth * mmap.PAGESIZE / 2**20


def report_traffic(small: Traffic, large: Traffic, plan: Plan) -> None:
    """Prints the large cluster's results, with the small cluster as their baseline."""
    for field, unit, what, target in (
        ("job_bytes", "bytes", "NATS traffic per job, without idle traffic", GROWTH_MAX),
        ("raw_job_bytes", "bytes", "NATS traffic per job, with idle traffic", None),
        ("idle_bytes_per_s", "bytes", "Idle NATS traffic per node and second", GROWTH_MAX),
        ("remote_share", "ratio", "Jobs that ran on nodes without a batch of their own", None),
    ):
        emit(
            f"cluster_{field}",
            getattr(large, field),
            unit,
            what=f"{what}, {plan.sizes[1]} nodes",
            times_peer=target,
            peer=f"{plan.sizes[0]} nodes",
            peer_value=getattr(small, field),
        )


def main() -> None:
    plan = SMOKE if parse_options(__doc__ or "").smoke else FULL
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalServer(Path(directory), settings='http: "127.0.0.1:-1"') as server,
        ThreadPoolExecutor(4) as pool,  # A node exits with the thread that started it.
    ):
        options = ["--cells", "1", "--budget", "1 MJ", "--join", server.url]
        daemons = [LocalNode([*options, "--name", f"n{i:02}"]) for i in range(plan.sizes[1])]
        nodes: list[SyncNode] = []
        results: list[Traffic] = []
        try:
            for size in plan.sizes:
                note(f"growing the cluster to {size} nodes")
                nodes += pool.map(LocalNode.__enter__, daemons[len(nodes) : size])
                results.append(measure_traffic(nodes, Path(directory), plan))
            report_traffic(results[0], results[1], plan)
            emit(
                "cluster_queue_memory",
                measure_queue_mib(nodes, plan),
                "MiB",
                what="Memory that a million queued jobs add, largest of any node",
                target=QUEUE_MIB_MAX,
            )
        finally:
            with ThreadPoolExecutor(len(daemons)) as stopping:
                list(stopping.map(LocalNode.__exit__, daemons))


if __name__ == "__main__":
    main()
