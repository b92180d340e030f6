"""A seeded model of a cluster, in which only the reconciler is real.

It serves the tests that `support.simulation` cannot run: VM moves, the GPU queue, and placement by
memory, heat and price. Test everything else there.

Only the store's compare-and-set is reliable. Requests and replies are lost or delayed, nodes pause,
crash and restart, and clocks drift.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import count
from random import Random

from maxwell.cluster.core import actions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow
from maxwell.records.exit_policy import NODE_LOST, SUCCEEDED, ExitFacts


class FakeStore:
    """An in-memory compare-and-set store."""

    def __init__(self) -> None:
        self.rows: dict[tuple[str, str], tuple[NodeRow | JobRow, int]] = {}
        self.revision = 0

    def write(self, kind: str, row: NodeRow | JobRow, last: int) -> int | None:
        present = self.rows.get((kind, row.name), (None, 0))[1]
        if present != last:
            return None
        self.revision += 1
        self.rows[kind, row.name] = (row, self.revision)
        return self.revision


class Process:
    """A simulated job process."""

    def __init__(self, pid: int, duration_ms: int, epoch: int) -> None:
        self.pid = pid
        self.remaining_ms = duration_ms
        self.epoch = epoch
        """The lease epoch under which the process may run."""
        self.has_ended = False
        self.was_killed = False


class Node:
    def __init__(self, simulation: Simulation, name: str) -> None:
        self.simulation, self.name = simulation, name
        self.rate = simulation.rng.uniform(0.96, 1.04)
        self.offset = simulation.rng.randrange(10**9)
        self.processes: dict[tuple[str, int], Process] = {}
        self.lease = actions.Lease(0, 0)
        """The last lease sent to the cells."""
        self.is_stopped = self.is_dead = self.is_partitioned = False
        self.boot()

    def new_reconciler(self) -> Reconciler:
        return Reconciler(self.name, f"id-{self.name}", rng=self.simulation.rng)

    def boot(self) -> None:
        self.core = self.new_reconciler()
        self.core.metrics = NodeRow(
            name=self.name,
            id=f"id-{self.name}",
            epoch=0,
            cells=self.simulation.cells,
            schema_max=SCHEMA_VERSION,
            headroom_mw=self.simulation.rng.randrange(9_000),
        )
        self.core.assignment.has_queue = True
        self.boot_token = object()
        self.sent_deadline_ms = 0
        self.group: set[str] = set()
        for (name, fence), process in self.processes.items():
            if not process.has_ended:
                self.core.adopt(name, name, fence)
                self.core.on_started(name, fence, process.pid)
        for (kind, name), (row, revision) in self.simulation.store.rows.items():
            self.on_update(kind, name, row, revision)

    @property
    def now(self) -> int:
        return int(self.simulation.now * self.rate) + self.offset

    def on_update(self, kind: str, name: str, row: NodeRow | JobRow, revision: int) -> None:
        if kind == "member":
            self.core.on_announcement(row, revision, self.now)
        elif kind == "node":
            self.core.on_node_update(row, revision, self.now)
        else:
            self.core.watch.on_found(name, row, revision, self.now)

    def watches(self, kind: str, name: str) -> bool:
        return kind == "node" and name in (self.name, *self.core.group)

    @property
    def is_online(self) -> bool:
        is_away = self.is_dead or self.is_stopped or self.is_partitioned
        return self.simulation.is_store_up and not is_away

    def receive(self, handle: Callable[..., object], name: str, row: JobRow, revision: int) -> None:
        """Delivers a notification or the result of a read, unless the network loses it."""
        simulation, boot_token = self.simulation, self.boot_token

        def deliver() -> None:
            is_valid = boot_token is self.boot_token
            if is_valid and self.is_online and simulation.rng.random() > 5 * simulation.loss_rate:
                handle(name, row, revision, self.now)

        simulation.schedule(simulation.delay(), deliver)

    def scan(self, core: Reconciler) -> None:
        if core is not self.core:
            return
        if not self.is_online:
            core.watch.reload()
        for (kind, name), (row, revision) in self.simulation.store.rows.items():
            if kind == "job" and self.is_online:
                self.on_update(kind, name, row, revision)
        core.watch.on_scanned()

    def pull(self) -> list[actions.Action]:
        queue, core = self.simulation.queue, self.core
        if not (queue and self.is_online and core.may_assign(self.now)):
            return []
        if core.queue.pull_mode(self.now) is None:
            return []
        message = next(iter(queue))
        queue[message] += 1
        if stored := self.simulation.store.rows.get(("job", message.name)):
            core.on_job_update(message.name, *stored, self.now)
        taken = core.queue.take(message, queue[message], self.now)
        if taken is not None:
            del queue[message]
        return taken or []

    def execute_lookup(self, action: actions.Action) -> None:
        """Executes the actions that spread rows without changing them."""
        simulation = self.simulation
        match action:
            case actions.ScanJobs():
                simulation.schedule(1_000, lambda core=self.core: self.scan(core))
            case _ if not self.is_online or simulation.rng.random() < simulation.loss_rate:
                pass
            case actions.Announce(row, revision):
                for node in simulation.nodes:
                    simulation.deliver_update(node, "member", row, revision)
            case actions.Notify(names, row, revision):
                for node in simulation.nodes:
                    if node.name in names:
                        node.receive(node.core.on_job_update, row.name, row, revision)
            case actions.ReadJob(name) if stored := simulation.store.rows.get(("job", name)):
                self.receive(self.core.watch.on_read, name, *stored)
            case actions.Enqueue():
                simulation.queue.setdefault(action, 0)

    def reconcile(self) -> None:
        if self.is_dead or self.is_stopped:
            return
        actions = self.core.reconcile(self.now) + self.pull()
        if self.core.leases.lease.until_ms != self.sent_deadline_ms:
            self.lease, self.sent_deadline_ms = (
                self.core.leases.lease,
                self.core.leases.lease.until_ms,
            )
        for name in {*self.core.group} - self.group:  # A new watch starts with the latest row.
            if stored := self.simulation.store.rows.get(("node", name)):
                self.simulation.deliver_update(self, "node", *stored)
        self.group = {*self.core.group}
        for action in actions:
            self.execute(action)
        self.simulation.check()

    def execute(self, action: actions.Action) -> None:
        match action:
            case actions.WriteNode() | actions.WriteJob():
                self.simulation.send(self, action)
            case actions.Start(row):
                key = (row.name, row.fence)
                if key not in self.processes and row.state == "running":
                    self.core.on_exited(row.name, row.fence, "lost", NODE_LOST)
                    return
                if key not in self.processes:
                    if self.simulation.rng.random() < self.simulation.rejection_rate:
                        self.core.on_start_failed(row.name, row.fence, "full", is_final=False)
                        return
                    pid, duration_ms = next(self.simulation.pids), self.simulation.job_duration_ms()
                    self.processes[key] = Process(pid, duration_ms, row.epoch)
                    self.simulation.started.append((row.name, row.fence, self.name, row.restart))
                process = self.processes[key]
                self.core.on_started(row.name, row.fence, process.pid)
                if process.has_ended:
                    self.end(row.name, row.fence, process)
            case actions.Stop(name, fence, cause):
                process = self.processes.get((name, fence))
                if process is None or process.has_ended:
                    self.core.on_exited(name, fence, "stopped", ExitFacts("killed", cause))
                else:
                    process.has_ended = process.was_killed = True
                    self.core.on_exited(name, fence, "stopped", ExitFacts("killed", cause))
            case actions.Renew(name, epoch):
                self.processes[name, self.core.attempts[name].fence].epoch = epoch
            case _:
                self.execute_lookup(action)

    def running(self) -> Iterator[tuple[str, int, Process]]:
        """Yields the processes allowed to run, checking the lease even just after a resume."""
        if self.is_dead or self.is_stopped or self.now >= self.lease.until_ms:
            return
        for (name, fence), process in self.processes.items():
            if not process.has_ended and process.epoch == self.lease.epoch:
                yield name, fence, process

    def end(self, name: str, fence: int, process: Process) -> None:
        process.has_ended = True
        self.core.on_exited(name, fence, "finished", NODE_LOST if process.was_killed else SUCCEEDED)

    def run(self, by_ms: int) -> None:
        for name, fence, process in [*self.running()]:
            process.remaining_ms -= by_ms
            if process.remaining_ms <= 0:
                self.end(name, fence, process)

    def kill(self) -> None:
        """Crashes the node and all of its processes."""
        self.is_dead = True
        for process in self.processes.values():
            if not process.has_ended:
                process.has_ended = process.was_killed = True

    def restart(self) -> None:
        self.is_dead = self.is_stopped = False
        self.boot()

    def restart_api_process(self) -> None:
        """Restarts the API process while jobs keep running."""
        if not self.is_dead:
            self.boot()


class Simulation:
    node_class = Node
    cells = 2

    def __init__(
        self, seed: int, *, nodes: int = 4, jobs: int = 12, long_delays: bool = False
    ) -> None:
        self.rng = Random(seed)
        self.queue: dict[actions.Enqueue, int] = {}
        """The work queue's messages, and how often each was delivered."""
        self.long_delays = long_delays
        self.now = 0
        self.store = FakeStore()
        self.is_store_up = True
        self.events: list[tuple[int, int, Callable[[], None]]] = []
        self.numbers, self.pids = count(), count(1)
        self.rejection_rate = 0.1
        self.loss_rate = 0.02
        self.delay_rate = 0.02
        """The fraction of messages that get a long delay in `long_delays` mode."""
        self.started: list[tuple[str, int, str, str]] = []
        self.nodes = [self.node_class(self, f"n{i}") for i in range(nodes)]
        self.jobs = [f"j{i}" for i in range(jobs)]
        for node in self.nodes:
            self.schedule(self.rng.randrange(1_000), lambda node=node: self.tick(node))
        for job in self.jobs:
            self.schedule(self.rng.randrange(30_000, 120_000), lambda job=job: self.submit(job))
        self.schedule(100, self.advance_time)

    def job_duration_ms(self) -> int:
        return self.rng.choice([100, 20_000, 120_000])

    def schedule(self, delay_ms: int, call: Callable[[], None]) -> None:
        heapq.heappush(self.events, (self.now + delay_ms, next(self.numbers), call))

    def tick(self, node: Node) -> None:
        node.reconcile()
        self.schedule(self.rng.randrange(50, 400), lambda: self.tick(node))

    def advance_time(self) -> None:
        for node in self.nodes:
            node.run(100)
        self.check()
        self.schedule(100, self.advance_time)

    def delay(self) -> int:
        if self.long_delays and self.rng.random() < self.delay_rate:
            return self.rng.randrange(60_000)
        return self.rng.randrange(1, 300)

    def send(self, node: Node, action: actions.WriteNode | actions.WriteJob) -> None:
        """Sends a write over a network that may lose the request or the reply."""
        boot_token = node.boot_token

        def reply(revision: int | None) -> None:
            if node.boot_token is not boot_token or node.is_dead:
                return
            if node.is_stopped:
                self.schedule(500, lambda: reply(revision))
                return
            node.core.on_write_result(action, revision, node.now)

        def arrive() -> None:
            if not self.is_store_up or node.is_partitioned or self.rng.random() < self.loss_rate:
                self.schedule(5_000, lambda: reply(None))
                return
            kind = "node" if isinstance(action, actions.WriteNode) else "job"
            revision = self.store.write(kind, action.row, action.last)
            if revision is not None:
                for other in self.nodes:
                    if other.watches(kind, action.row.name):
                        self.deliver_update(other, kind, action.row, revision)
            is_lost = self.rng.random() < self.loss_rate
            self.schedule(
                5_000 if is_lost else self.delay(), lambda: reply(None if is_lost else revision)
            )

        self.schedule(self.delay(), arrive)

    def deliver_update(self, node: Node, kind: str, row: NodeRow | JobRow, revision: int) -> None:
        def deliver() -> None:
            if node.is_dead:
                return
            if node.is_stopped or node.is_partitioned or not self.is_store_up:
                self.schedule(500, deliver)
                return
            node.on_update(kind, row.name, row, revision)

        self.schedule(self.delay(), deliver)

    def submit(self, name: str) -> None:
        available = [
            n for n in self.nodes if not (n.is_dead or n.is_stopped) and n.core.has_lease(n.now)
        ]
        if not available:
            self.schedule(1_000, lambda: self.submit(name))
            return
        home = self.rng.choice(available)
        row = self.new_job(name, home.name)
        action = home.core.submit(row, home.core.assignment.first_node(row))
        if action is not None:
            self.send(home, action)
        self.schedule(20_000, lambda: self.retry_submit(name))

    def new_job(self, name: str, home: str) -> JobRow:
        return JobRow(
            name=name,
            id=name,
            home=home,
            work="{}",
            batch=self.rng.choice(["", "j"]),
            restart=self.rng.choice(["never", "lost"]),
            grants=tuple(f"{name}-{i}" for i in range(40)),
        )

    def retry_submit(self, name: str) -> None:
        """Retries a submission that was never stored."""
        if ("job", name) not in self.store.rows:
            self.submit(name)

    # Invariants.

    def check(self) -> None:
        running: dict[str, str] = {}
        for node in self.nodes:
            for name, _, _ in node.running():
                assert name not in running, f"{self.now}: {name} on {running[name]} and {node.name}"
                running[name] = node.name

    def run(self, until_ms: int) -> None:
        while self.events and self.events[0][0] <= until_ms:
            self.now, _, call = heapq.heappop(self.events)
            call()
        self.now = until_ms

    def states(self) -> dict[str, str]:
        return {
            name: row.state for (kind, name), (row, _) in self.store.rows.items() if kind == "job"
        }

    # Faults.

    def schedule_faults(self, until_ms: int) -> None:
        """Schedules random temporary faults until `until_ms`."""
        at = 20_000
        while at < until_ms:
            duration_ms = self.rng.choice([1_000, 15_000, 25_000, 60_000])
            node = self.rng.choice(self.nodes)
            match self.rng.randrange(6):
                case 0:
                    self.schedule(at, node.kill)
                    self.schedule(at + duration_ms, node.restart)
                case 1:
                    self.schedule(at, lambda node=node: setattr(node, "is_stopped", True))
                    self.schedule(at + duration_ms, lambda node=node: self.resume(node))
                case 2:
                    self.schedule(at, lambda node=node: setattr(node, "is_partitioned", True))
                    self.schedule(
                        at + duration_ms, lambda node=node: setattr(node, "is_partitioned", False)
                    )
                case 3:
                    self.schedule(at, lambda: setattr(self, "is_store_up", False))
                    self.schedule(at + duration_ms, lambda: setattr(self, "is_store_up", True))
                case 4:
                    self.schedule(
                        at,
                        lambda node=node, by=duration_ms: setattr(node, "offset", node.offset + by),
                    )
                case _:
                    self.schedule(at, node.restart_api_process)
            at += self.rng.randrange(2_000, 60_000)

    def resume(self, node: Node) -> None:
        """Resumes a paused node and checks that no job runs twice."""
        node.is_stopped = False
        self.check()
        node.reconcile()
