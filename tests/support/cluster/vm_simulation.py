"""Adds VMs, which `support.simulation` lacks, to the model in `support.cluster.simulation`.

Nodes follow the steps of `maxwell.cluster.jobs.vms`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from maxwell.cluster.core import actions, vm_rows
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import AttemptCost, JobRow, VmCheckpoint, VmJob
from maxwell.records.exit_policy import NODE_LOST, SUCCEEDED
from support.cluster.simulation import Node, Process, Simulation

STAGES = ("prepared", "suspended", "received", "committed", "ended", "offered", "taken", "resumed")
"""The steps of a move. Each is followed by a delay in which a node can fail."""


class Vm(Process):
    def __init__(self, pid: int, remaining_ms: int, epoch: int) -> None:
        super().__init__(pid, remaining_ms, epoch)
        self.initial_ms = remaining_ms
        self.is_held = False
        self.final_checkpoint = ""

    @property
    def cost(self) -> AttemptCost:
        """A VM uses and pays one unit per millisecond."""
        run_ms = self.initial_ms - self.remaining_ms
        return AttemptCost(run_ms, run_ms)


class VmNode(Node):
    simulation: VmSimulation
    processes: dict[tuple[str, int], Vm]

    def __init__(self, simulation: Simulation, name: str) -> None:
        self.checkpoints: dict[str, int] = {}
        """The remaining work of each stored checkpoint. Survives crashes."""
        self.cpu = "x"
        """Empty if the node's monitor is broken."""
        super().__init__(simulation, name)

    def new_reconciler(self) -> Reconciler:
        return Reconciler(
            self.name,
            f"id-{self.name}",
            rng=self.simulation.rng,
            has_checkpoint=self.checkpoints.__contains__,
        )

    def boot(self) -> None:
        super().boot()
        self.core.metrics = replace(self.core.metrics, runs_vms=True)
        for (name, fence), vm in self.processes.items():
            if vm.is_held and not vm.has_ended:
                vm.is_held = bool(vm.final_checkpoint)
                if vm.is_held:
                    self.end(name, fence, vm)

    def running(self) -> Iterator[tuple[str, int, Process]]:
        return (entry for entry in super().running() if not entry[2].is_held)

    def later(self, stage: str, source: str, target: str, step: Callable[[], None]) -> None:
        """Reports a stage, then runs the next step unless this API process has died."""
        token = self.boot_token
        self.simulation.on_stage(stage, source, target)

        def run() -> None:
            if self.is_dead or self.boot_token is not token:
                return
            if self.is_stopped:
                self.simulation.schedule(500, run)
            else:
                step()

        self.simulation.schedule(self.simulation.rng.randrange(50, 1_500), run)

    def execute(self, action: actions.Action) -> None:
        match action:
            case actions.MoveVm():
                self.move(action.row, self.simulation.node(action.target))
            case actions.Start(row) if row.vm_checkpoint and row.state == "reserved":
                self.resume(row, row.vm_checkpoint)
            case actions.Start(row) if row.state == "reserved":
                if (row.name, row.fence) not in self.processes:
                    self.simulation.boots[row.name] += 1
                    self.launch(row, self.simulation.job_duration_ms())
                super().execute(action)
            case actions.WriteJob(row) if row.state == "waiting" and row.vm_checkpoint:
                super().execute(action)
                self.simulation.on_stage("offered", self.name, row.node)
            case _:
                super().execute(action)

    def launch(self, row: JobRow, remaining_ms: int) -> Vm:
        vm = Vm(next(self.simulation.pids), remaining_ms, row.epoch)
        self.processes[row.name, row.fence] = vm
        return vm

    def move(self, row: JobRow, target: VmNode) -> None:
        simulation, vm = self.simulation, self.processes[row.name, row.fence]
        checkpoint_id = f"{row.name}.{row.fence}.{next(simulation.numbers)}"

        def step(stage: str, then: Callable[[], None]) -> None:
            self.later(stage, self.name, target.name, lambda: None if vm.has_ended else then())

        def has_failed() -> bool:
            failure = "transfer" if target.cpu == self.cpu else "incompatible"
            failure = failure if target.cpu else "unsupported"
            is_down = target.is_dead or target.is_stopped or target.is_partitioned
            is_down = is_down or simulation.rng.random() < simulation.failure_rate
            if failure != "transfer" or is_down:
                vm.is_held = False
                self.core.on_move_failed(row.name, row.fence, failure, failure)
                return True
            return False

        def suspend() -> None:
            vm.is_held = True
            step("suspended", transfer)

        def transfer() -> None:
            if not has_failed():
                target.checkpoints[checkpoint_id] = vm.remaining_ms
                step("received", commit)

        def commit() -> None:
            if not has_failed():  # The target's confirmation can be lost.
                self.checkpoints[checkpoint_id] = vm.remaining_ms
                vm.final_checkpoint = checkpoint_id
                step("committed", end)

        def end() -> None:
            vm.has_ended = True
            self.later(
                "ended", self.name, target.name, lambda: self.end(row.name, row.fence, vm, target)
            )

        if not has_failed():
            step("prepared", suspend)

    def resume(self, row: JobRow, checkpoint: VmCheckpoint) -> None:
        simulation, source = self.simulation, checkpoint.holders[-1]
        if checkpoint.id not in self.checkpoints:
            self.core.on_exited(row.name, row.fence, "lost", NODE_LOST)
            return
        remaining_ms = self.checkpoints.pop(checkpoint.id)

        def submit() -> None:
            if simulation.rng.random() < simulation.failure_rate / 2:
                self.core.on_start_failed(row.name, row.fence, "corrupt", is_final=False)
                return
            vm = self.launch(row, remaining_ms)
            self.core.on_started(row.name, row.fence, vm.pid)
            if simulation.rng.random() < simulation.failure_rate / 2:
                vm.has_ended = vm.was_killed = True
                unused = vm_rows.without_holder(row, self.name).vm_checkpoint
                self.core.on_exited(row.name, row.fence, "", checkpoint=unused, event="Failed.")
                return
            simulation.restores[checkpoint.id] += 1
            assert simulation.restores[checkpoint.id] == 1, f"{checkpoint.id} was resumed twice"
            change = vm_rows.mark_resumed(self.name, checkpoint.id)
            self.later(
                "resumed", source, self.name, lambda: self.core.amend(row.name, row.id, change)
            )

        self.later("taken", source, self.name, submit)

    def end(self, name: str, fence: int, process: Vm, target: VmNode | None = None) -> None:
        process.has_ended = True
        if not process.final_checkpoint:
            record = "lost" if process.was_killed else f"finished {process.cost.energy_uj}"
            exited = NODE_LOST if process.was_killed else SUCCEEDED
            self.core.on_exited(name, fence, record, exited, cost=process.cost)
            return
        holders = (self.name,) if target is None else (target.name, self.name)
        checkpoint = VmCheckpoint(id=process.final_checkpoint, holders=holders)
        self.core.on_exited(
            name, fence, "moved", checkpoint=checkpoint, event="Suspended.", cost=process.cost
        )


class VmSimulation(Simulation):
    """A simulation in which every job is a VM that needs `duration_ms` of work.

    Attributes:
        boots: how often each job has started from the beginning.
        restores: how often each checkpoint has been resumed.
        failure_rate: the probability that a step of a move fails.
        on_stage: called with the stage, source and target after each step of a move.
    """

    node_class = VmNode
    nodes: list[VmNode]

    def __init__(self, seed: int, *, restart: str = "", duration_ms: int = 120_000, **options):
        super().__init__(seed, **options)
        self.restart, self.duration_ms = restart, duration_ms
        self.boots: Counter[str] = Counter()
        self.restores: Counter[str] = Counter()
        self.failure_rate = 0.0
        self.on_stage: Callable[[str, str, str], None] = lambda *_: None

    def node(self, name: str) -> VmNode:
        return next(node for node in self.nodes if node.name == name)

    def row(self, name: str) -> JobRow:
        row = self.store.rows["job", name][0]
        assert isinstance(row, JobRow)
        return row

    def job_duration_ms(self) -> int:
        return self.duration_ms

    def new_job(self, name: str, home: str) -> JobRow:
        row = super().new_job(name, home)
        return replace(row, vm=VmJob(), restart=self.restart or row.restart)

    def schedule_drains(self, until_ms: int) -> None:
        """Drains one random node after another."""

        def drain(drained: Node | None) -> None:
            for node in self.nodes:
                node.core.leases.is_draining = node is drained
                if node is not drained:
                    node.core.cancel_migrations()

        for at in range(40_000, until_ms, 25_000):
            self.schedule(at, lambda: drain(self.rng.choice(self.nodes)))
        self.schedule(until_ms, lambda: drain(None))

    def check_results(self) -> None:
        """Checks that every job has ended, and that each finished one was billed exactly once."""
        assert self.states() == dict.fromkeys(self.jobs, "ended")
        for row in map(self.row, self.jobs):
            assert row.vm is not None
            assert row.restart != "never" or self.boots[row.name] <= 1
            assert row.failures == 0
            if row.ending.startswith("finished"):
                assert row.vm.cost.paid_credits + int(row.ending.split()[1]) == self.duration_ms
            else:
                assert row.restart == "never", row
