"""Compares the CPU cost of a job on a three-node cluster and on a standalone node.

Submitting, running and awaiting a short job should cost the whole cluster at most twice the CPU
time of a standalone node.

Every node has one cell, and the cluster uses a private NATS server. Batches of sequential jobs
alternate between the two setups. CPU time covers all node processes, including background work;
NATS is reported separately.

Sleeping jobs are one batch, timed from its submission until the last has begun, as the median of
three runs. Each carried job needs a queue message and three row writes, and the first on each node
holds its core for half a second.

`python benches/cluster.py [--smoke]`
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

from harness import emit, emit_machine, note
from maxwell.client.temporary_node import LocalNode
from maxwell.cluster.node_api_models import nodes
from maxwell.cluster.transport.local_nats_server import LocalServer
from node import cpu_s, daemon_pids

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode

HELLO: Final = "samples:hello.wasm"
BLOCKS: Final = 10
JOBS: Final = 20
NODES: Final = ("a", "b", "c")
OPTIONS: Final = ["--cells", "1", "--power", "100 W"]
JOIN_S: Final = 60
SLEEPERS: Final = 60
START_S: Final = 120


def run_jobs(node: SyncNode, count: int) -> None:
    """Runs short jobs sequentially."""
    for _ in range(count):
        node.submit(HELLO, funds="10 mJ").wait()


def measure_carrying(node: SyncNode, pids: list[int], folder: Path, *, is_smoke: bool) -> None:
    """Compares tasks in a carried directory of 2,700 files with those in an empty one."""
    files, count, pause_s = (20, 1, 0) if is_smoke else (2_700, 60, 5)
    cost_ms, with_first_ms = dict[str, float](), dict[str, float]()
    command = ["sh", "-c", f"sleep {pause_s}; mktemp -p ."]
    for name, size in (("warm-up", 0), ("empty", 0), ("large", files)):
        used_ms: list[float] = []
        # The difference between two batches omits packing and each node's first copy.
        for total in (first := 1 if is_smoke else 3 * len(NODES), first + count)[
            : 1 if name == "warm-up" else 2
        ]:
            (directory := folder / f"{name}-{total}").mkdir()
            for index in range(size):
                (directory / f"lib/{index // 10}").mkdir(parents=True, exist_ok=True)
                (directory / f"lib/{index // 10}/{index}.py").write_text(f"# {index}\n" * 1_100)
            before = cpu_s(pids)
            batch = node.submit(command, carry=True, cwd=directory, count=total, parallel=total)
            assert batch.wait().exit_code == 0
            used_ms.append(1_000 * (cpu_s(pids) - before))
        cost_ms[name] = (used_ms[-1] - used_ms[0]) / count
        with_first_ms[name] = round(used_ms[-1] / (first + count), 2)
    emit(
        "cluster_carried_task",
        cost_ms["large"],
        "ms",
        what="CPU time per concurrent task in a carried directory of 2,700 files, on all nodes",
        times_peer=2.0,
        peer="empty directory",
        peer_value=cost_ms["empty"],
        more={f"{name}_with_first_ms": with_first_ms[name] for name in ("empty", "large")},
    )


def start_sleepers_s(node: SyncNode, folder: Path, count: int, *, carry: bool) -> float:
    """Returns the time from a batch's submission until each of its jobs has begun to run."""
    directory = Path(tempfile.mkdtemp(dir=folder))
    journal = directory.with_suffix(".started")
    journal.touch()
    command = ["sh", "-c", 'echo >> "$0"; exec sleep 600', str(journal)]
    begin = time.monotonic()
    batch = node.submit(command, carry=carry, cwd=directory, count=count, parallel=count)
    while journal.stat().st_size < count:
        assert time.monotonic() - begin < START_S, "the jobs did not start"
        time.sleep(0.01)
    took_s = time.monotonic() - begin
    batch.kill()
    batch.wait()
    return took_s


def measure_starts(node: SyncNode, folder: Path, *, is_smoke: bool) -> None:
    """Compares the start of sleeping jobs that are carried with that of pinned ones."""
    count, rounds = (1, 1) if is_smoke else (SLEEPERS, 3)
    pinned_s: list[float] = []
    carried_s: list[float] = []
    for _ in range(rounds):
        pinned_s.append(start_sleepers_s(node, folder, count, carry=False))
        carried_s.append(start_sleepers_s(node, folder, count, carry=True))
    emit(
        "cluster_sleepers_start",
        statistics.median(carried_s),
        "s",
        what=f"time to start {count} sleeping carried jobs",
        times_peer=1.5,
        peer="pinned jobs",
        peer_value=statistics.median(pinned_s),
    )


def await_joined(node: SyncNode) -> None:
    """Waits until the node sees all cluster members as up."""
    end = time.monotonic() + JOIN_S
    while sum(one.state == "up" for one in node.ask(nodes())) < len(NODES):
        assert time.monotonic() < end, "the cluster did not form"
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    options = parser.parse_args()
    emit_machine()
    blocks, jobs = (1, 1) if options.smoke else (BLOCKS, JOBS)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(LocalServer(folder / "nats"))
        alone = stack.enter_context(LocalNode(OPTIONS))
        joined = [
            stack.enter_context(LocalNode([*OPTIONS, "--join", server.url, "--name", name]))
            for name in NODES
        ]
        for node in joined:
            await_joined(node)
        parts = {
            "alone": list(daemon_pids(alone).values()),
            "joined": [pid for node in joined for pid in daemon_pids(node).values()],
            "server": [server.pid],
        }
        used = dict.fromkeys(parts, 0.0)
        note(f"submitting {blocks * jobs} jobs to a single node and to a cluster of {len(NODES)}")
        for node in (alone, joined[0]):
            run_jobs(node, jobs)  # Warm-up.
        for _ in range(blocks):
            for node, counted in ((alone, ("alone",)), (joined[0], ("joined", "server"))):
                before = {part: cpu_s(parts[part]) for part in counted}
                run_jobs(node, jobs)
                for part in counted:
                    used[part] += cpu_s(parts[part]) - before[part]
        measure_starts(joined[0], folder, is_smoke=options.smoke)
        measure_carrying(joined[0], parts["joined"], folder, is_smoke=options.smoke)
    cost_ms = {part: 1_000 * seconds / (blocks * jobs) for part, seconds in used.items()}
    emit(
        "cluster_submission",
        cost_ms["joined"],
        "ms",
        what=f"CPU time per short job, total of {len(NODES)} nodes",
        times_peer=2.0,
        peer="single node",
        peer_value=cost_ms["alone"],
        more={"nats_server_ms": round(cost_ms["server"], 2)},
    )


if __name__ == "__main__":
    main()
