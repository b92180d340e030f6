"""Simulates 1,000 nodes and over 1,000 jobs a second, with the production reconciler.

Each node has eight cores, and jobs run for 1 to 9 s. One node in twenty submits batch jobs, for a
total of 1.1 jobs per node and second. One node in a hundred is destroyed during the run, the first
of them a submitting node. Every stored job must end with exactly one accepted result.

NATS, the engines and the ledgers are simulated: a message takes 1 ms and is never lost, and a bill
is one request and one reply. CPU time covers the reconciler and the decoding of job rows, but not
the NATS client or server. Messages count both directions, and include the scans after a loss.

`python benches/cluster_simulation.py [--smoke]`
"""

from __future__ import annotations

import gc
import heapq
import time
from collections import Counter, defaultdict, deque
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from harness import emit, note, parse_options
from maxwell.cluster.core import actions
from maxwell.cluster.core.job_queue import POLL_MS
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.row_versions import decode_job, encode_row
from maxwell.cluster.core.state_schema import JobRow, NodeRow

if TYPE_CHECKING:
    from collections.abc import Callable

CORES: Final = 8
NODES_PER_HOME: Final = 20
NODES_PER_LOSS: Final = 100
WARM_UP_MS: Final = 10_000
DRAIN_MS_MAX: Final = 120_000
WORK: Final = '{"process":{"command":["python3","train.py"],"env":{"PAD":"%s"}}}' % ("x" * 400)


class Cluster:
    """The clock, the store and the work queue."""

    def __init__(self, size: int) -> None:
        self.rng, self.now_ms, self.numbers = Random(size), 0, count(1)
        self._events: list[tuple[int, int, Node, Callable[..., object], tuple[Any, ...]]] = []
        self.node_rows: dict[str, tuple[NodeRow, int]] = {}
        self.job_rows: dict[str, tuple[bytes, int]] = {}
        self.watchers: defaultdict[str, dict[Node, None]] = defaultdict(dict)
        self.queue: dict[actions.Enqueue, int] = {}
        self.pulls: deque[Node] = deque()
        self.submitted = self.restarted = 0
        self.results: Counter[str] = Counter()
        self.nodes = {name: Node(self, name) for name in (f"n{i:04}" for i in range(size))}
        for node in self.nodes.values():
            for row, revision in self.node_rows.values():
                node.core.on_announcement(row, revision, 0)
            self.later(self.rng.randrange(POLL_MS), node, node.tick)

    def later(self, delay_ms: int, node: Node, call: Callable[..., object], *args: object) -> None:
        heapq.heappush(self._events, (self.now_ms + delay_ms, next(self.numbers), node, call, args))

    def send(self, node: Node, call: Callable[..., object], *args: object) -> None:
        """Delivers a message to a node. `call` also gets the time of arrival."""
        node.messages += 1
        self.later(1, node, call, *args, self.now_ms + 1)

    def run(self, duration_ms: int) -> None:
        end_ms = self.now_ms + duration_ms
        while self._events[0][0] <= end_ms:
            self.now_ms, _, node, call, args = heapq.heappop(self._events)
            if not node.is_lost:
                node.handle(call, args)
            while self.queue and self.pulls:
                if not (puller := self.pulls.popleft()).is_lost:
                    self.deliver_next(puller)
        self.now_ms = end_ms

    def deliver_next(self, node: Node) -> None:
        job = next(iter(self.queue))
        self.send(node, node.take, job, self.queue.pop(job) + 1)

    def write(self, action: actions.WriteNode | actions.WriteJob) -> int | None:
        row, revision = action.row, next(self.numbers)
        rows = self.node_rows if isinstance(row, NodeRow) else self.job_rows
        if rows.get(row.name, (None, 0))[1] != action.last:
            return None
        if isinstance(row, NodeRow):
            self.node_rows[row.name] = row, revision
            for node in self.watchers[row.name]:
                self.send(node, node.core.on_node_update, row, revision)
            return revision
        self.submitted += not action.last
        if row.state == "ended":
            self.results[row.name] += 1
            self.restarted += row.fence > 1
        self.job_rows[row.name] = encode_row(row), revision
        return revision


class Node:
    """A production reconciler, and a stand-in for the services around it."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.core = cluster, Reconciler(name, name, rng=cluster.rng)
        self.core.metrics = replace(self.core.metrics, cells=CORES, headroom_mw=50_000)
        self.core.assignment.has_queue = True
        self.messages = self.cpu_ns = 0
        self.is_lost = self._is_pulling = False
        self._poll_ms = 0
        self._group: list[str] = []
        self._actions: list[actions.Action] = []
        (heartbeat,) = self.core.reconcile(0)
        assert isinstance(heartbeat, actions.WriteNode)
        self.core.on_write_result(heartbeat, cluster.write(heartbeat), 0)
        cluster.watchers[name][self] = None

    def handle(self, call: Callable[..., object], args: tuple[Any, ...]) -> None:
        cluster, start_ns = self.cluster, time.process_time_ns()
        call(*args)
        planned, self._actions = self._actions + self.core.reconcile(cluster.now_ms), []
        mode = None if self._is_pulling else self.core.queue.pull_mode(cluster.now_ms)
        self.cpu_ns += time.process_time_ns() - start_ns
        for action in planned:
            self._execute(action)
        if mode and cluster.now_ms >= self._poll_ms:
            self._pull(waits=mode == "wait")
        if self._group != self.core.group:
            for name in self._group:
                del cluster.watchers[name][self]
            self._group = self.core.group
            self.messages += len(cluster.nodes)  # A new watch delivers every announcement again.
            for name in self._group:
                cluster.watchers[name][self] = None
                cluster.send(self, self.core.on_node_update, *cluster.node_rows[name])

    def tick(self) -> None:
        cluster, core = self.cluster, self.core
        cluster.later(POLL_MS, self, self.tick)
        for row in core.unsettled.values():
            if row.state == "waiting" and not row.grants and row.home in core.watch.loaded:
                core.amend(row.name, row.id, _with_reservation)
        for name, _ in core.watch.excess_finished_jobs(cluster.now_ms, (), ()):
            self.messages += 2
            cluster.job_rows[name] = b"", next(cluster.numbers)
            core.on_job_update(name, None, cluster.job_rows[name][1], cluster.now_ms)

    def submit(self) -> None:
        core, name = self.core, f"job-{next(self.cluster.numbers)}"
        row = JobRow(name=name, id=name, home=core.name, work=WORK, restart="lost", batch="job")
        write = core.submit(_with_reservation(row), core.assignment.first_node(row))
        assert write is not None
        self._actions.append(write)

    def _pull(self, *, waits: bool) -> None:
        self.messages += 1
        self._is_pulling = waits or bool(self.cluster.queue)
        if waits:
            self.cluster.pulls.append(self)
        elif self.cluster.queue:
            self.cluster.deliver_next(self)
        else:
            self.messages += 1
            self._poll_ms = self.cluster.now_ms + POLL_MS

    def take(self, job: actions.Enqueue, deliveries: int, now_ms: int) -> None:
        self._is_pulling = False
        self.messages += 3  # The read, its reply and the acknowledgement.
        _receive(self.core.on_job_update, job.name, *self.cluster.job_rows[job.name], now_ms)
        taken = self.core.queue.take(job, deliveries, now_ms)
        if taken is None:
            self.cluster.queue[job] = deliveries
        self._actions += taken or ()

    def _exit(self, row: JobRow) -> None:
        self.messages += 2
        self.cluster.nodes[self.core.membership.ring.coordinator_of(row.home)].messages += 2
        self.core.amend(row.name, row.id, lambda row: replace(row, lives=(), grants=()))
        self.core.on_exited(row.name, row.fence, "{}")

    def _scan(self, now_ms: int) -> None:
        self.messages += len(self.cluster.job_rows)
        for name, stored in self.cluster.job_rows.items():
            _receive(self.core.watch.on_found, name, *stored, now_ms)
        self.core.watch.on_scanned()

    def _execute(self, action: actions.Action) -> None:
        cluster, core = self.cluster, self.core
        match action:
            case actions.Start(row):
                cluster.later(10, self, core.on_started, row.name, row.fence, next(cluster.numbers))
                cluster.later(cluster.rng.randrange(1_000, 9_000), self, self._exit, row)
                return
            case actions.WriteNode() | actions.WriteJob():
                cluster.send(self, core.on_write_result, action, cluster.write(action))
            case actions.Announce(row, revision):
                for node in cluster.nodes.values():
                    cluster.send(node, node.core.on_announcement, row, revision)
            case actions.Notify(names, row, revision):
                self.messages += len(names) - 1
                for node in map(cluster.nodes.__getitem__, names):
                    update = node.core.on_job_update
                    cluster.send(node, _receive, update, row.name, encode_row(row), revision)
            case actions.ReadJob(name):
                cluster.send(self, _receive, core.watch.on_read, name, *cluster.job_rows[name])
            case actions.ScanJobs():
                cluster.send(self, self._scan)
            case actions.Enqueue():
                self.messages += 1
                cluster.queue.setdefault(action, 0)
            case _:
                raise AssertionError(f"BUG: a healthy node must not need {action}")
        self.messages += 1


def _with_reservation(row: JobRow) -> JobRow:
    return replace(row, grants=("share",)) if row.state == "waiting" else row


def _receive(
    handle: Callable[..., object], name: str, data: bytes, revision: int, now: int
) -> None:
    handle(name, decode_job(data) if data else None, revision, now)


def simulate(size: int, seconds: int) -> dict[str, float]:
    """Runs a cluster, checks that it loses no job, and returns its rates."""
    cluster = Cluster(size)
    nodes, rng = list(cluster.nodes.values()), cluster.rng
    homes = nodes[::NODES_PER_HOME]
    victims = [homes[0], *rng.sample(nodes[1:], max(0, size // NODES_PER_LOSS - 1))]

    def run_second() -> None:
        live = [home for home in homes if not home.is_lost]
        for home in rng.choices(live, k=size + size // 10):
            cluster.later(rng.randrange(1_000), home, home.submit)
        cluster.run(1_000)

    for _ in range(WARM_UP_MS // 1_000):
        run_second()
    for node in nodes:
        node.messages = node.cpu_ns = 0
    finished = len(cluster.results)
    for second in range(seconds):
        if second % 2 == 0 and second // 2 < len(victims):
            victims[second // 2].is_lost = True
        run_second()
    live = [node for node in nodes if not node.is_lost]
    rates = {
        "jobs_per_s": (len(cluster.results) - finished) / seconds,
        "messages": sum(node.messages for node in live) / len(live) / seconds,
        "messages_max": max(node.messages for node in live) / seconds,
        "cpu_ms": sum(node.cpu_ns for node in live) / len(live) / seconds / 1e6,
        "cpu_ms_max": max(node.cpu_ns for node in live) / seconds / 1e6,
    }
    deadline_ms = cluster.now_ms + DRAIN_MS_MAX
    while len(cluster.results) < cluster.submitted:
        assert cluster.now_ms < deadline_ms, "some jobs did not finish"
        cluster.run(1_000)
    assert set(cluster.results.values()) == {1}, "a job has two results"
    assert cluster.restarted, "no job was on a lost node"
    return rates | {"nodes_lost": len(victims), "jobs_restarted": cluster.restarted}


def main() -> None:
    options = parse_options(__doc__ or "")
    small, large, seconds = (21, 30, 2) if options.smoke else (100, 1_000, 60)
    note(f"simulating {small} and {large:,} nodes for {seconds} s")
    gc.disable()  # A collection would charge one node for the objects of all.
    base, rates = simulate(small, seconds), simulate(large, seconds)
    for key, unit, what in (
        ("jobs_per_s", "jobs/s", "jobs finished"),
        ("messages", "messages/s", "messages per node, mean"),
        ("messages_max", "messages/s", "messages of the busiest node"),
        ("cpu_ms", "ms/s", "reconciler CPU time per node, mean"),
        ("cpu_ms_max", "ms/s", "reconciler CPU time of the busiest node"),
    ):
        emit(
            f"simulated_{key}",
            rates[key],
            unit,
            what=f"Simulated, {large:,} nodes: {what}",
            peer=f"{small} nodes",
            peer_value=base[key],
            more={k: rates[k] for k in ("nodes_lost", "jobs_restarted") if key == "jobs_per_s"},
        )


if __name__ == "__main__":
    main()
