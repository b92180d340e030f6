"""In simulation, a moved VM continues where it was, and no checkpoint is resumed twice."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.discounts import evacuation_price_ppm
from maxwell.cluster.core.move_explanation import describe_history
from maxwell.records.job_usage import JobUsage
from maxwell.records.model_bill import ModelBill
from support.cluster.vm_simulation import STAGES, VmNode, VmSimulation

pytestmark = pytest.mark.tier("15")

JOB = "j0"


class QuickSimulation(VmSimulation):
    """One VM on three nodes with a reliable network."""

    def __init__(self, restart: str, duration_ms: int = 30_000) -> None:
        super().__init__(1, nodes=3, jobs=0, restart=restart, duration_ms=duration_ms)
        self.loss_rate = self.rejection_rate = 0.0
        self.jobs = [JOB]
        for node in self.nodes:  # At equal prices, the job starts on its home node.
            node.core.metrics = replace(node.core.metrics, headroom_mw=9_000)
        self.run(3_000)
        self.submit(JOB)
        self.run(8_000)
        self.source = self.node(self.row(JOB).node)

    def finish(self) -> None:
        while self.row(JOB).state != "ended":
            assert self.now < 600_000, self.row(JOB)
            self.run(self.now + 1_000)
        self.check_results()

    @property
    def peers(self) -> list[VmNode]:
        return [node for node in self.nodes if node is not self.source]

    @property
    def history(self) -> str:
        return describe_history(self.row(JOB))


@pytest.mark.parametrize("restart", ["never", "on-failure"])
def test_drain_moves_a_vm_without_restarting_it(restart: str) -> None:
    simulation = QuickSimulation(restart)
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    row = simulation.row(JOB)
    assert row.node != simulation.source.name
    assert (row.restarts, row.discount_ppm, simulation.boots[JOB]) == (0, 0, 1)
    assert f"Resumed from its checkpoint on node {row.node}" in simulation.history


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("victim", ["source", "target", "source API"])
@pytest.mark.parametrize("restart", ["never", "lost"])
def test_crash_at_each_stage_of_a_move(stage: str, victim: str, restart: str) -> None:
    simulation = QuickSimulation(restart, duration_ms=20_000)
    crashed: list[str] = []

    def crash(reached: str, source: str, target: str) -> None:
        if reached != stage or crashed:
            return
        node = simulation.node(target if victim == "target" else source)
        crashed.append(node.name)
        if victim == "source API":
            simulation.schedule(1, node.restart_api_process)
        else:
            simulation.schedule(1, node.kill)
            simulation.schedule(35_000, node.restart)

    simulation.on_stage = crash
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    assert crashed
    has_left = STAGES.index(stage) >= STAGES.index("offered")
    is_claimed = STAGES.index(stage) >= STAGES.index("taken")
    if (victim, has_left) == ("source", True) or (victim, is_claimed) == ("target", False):
        assert simulation.row(JOB).ending.startswith("finished")
        assert simulation.boots[JOB] == 1
    assert (simulation.boots[JOB] > 1) == ("Restarted from the beginning" in simulation.history)


def test_vm_that_loses_its_checkpoint_borrows_its_replies_anew() -> None:
    simulation = QuickSimulation("lost")
    bill = ModelBill(provider="openai", model="gpt-4o", cost_microusd=5)
    usage = JobUsage(models=(replace(bill, borrowed_microusd=7),))
    simulation.source.core.amend(JOB, simulation.row(JOB).id, lambda row: replace(row, usage=usage))

    def lose_checkpoint(stage: str, _source: str, _target: str) -> None:
        for node in simulation.nodes if stage == "ended" else ():
            node.checkpoints.clear()

    simulation.on_stage = lose_checkpoint
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    assert "no available node could resume its checkpoint" in simulation.history
    assert simulation.row(JOB).usage.models == (bill,)


def test_vm_moves_to_the_compatible_node() -> None:
    for index in (0, 1):
        simulation = QuickSimulation("lost")
        simulation.peers[index].cpu = "y"
        simulation.source.core.leases.is_draining = True
        simulation.finish()
        assert simulation.row(JOB).node == simulation.peers[1 - index].name
        assert simulation.boots[JOB] == 1


@pytest.mark.parametrize(("restart", "boots"), [("never", 1), ("lost", 2)])
def test_incompatible_vm_stays_or_follows_its_restart_policy(restart: str, boots: int) -> None:
    simulation = QuickSimulation(restart)
    simulation.source.cpu = "y"
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    assert simulation.boots[JOB] == boots
    assert (simulation.row(JOB).node == simulation.source.name) == (restart == "never")
    assert f"continued on node {simulation.source.name}: incompatible" in simulation.history
    assert ("no node could take its checkpoint" in simulation.history) == (restart == "lost")


def test_vm_is_not_restarted_on_a_node_with_a_broken_monitor() -> None:
    simulation = QuickSimulation("lost", duration_ms=90_000)
    for node in simulation.peers:
        node.cpu = ""
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    assert (simulation.row(JOB).node, simulation.boots[JOB]) == (simulation.source.name, 1)


def test_vm_is_not_placed_on_a_node_that_cannot_run_vms() -> None:
    simulation = QuickSimulation("lost")
    for node in simulation.peers:
        node.core.metrics = replace(node.core.metrics, runs_vms=False)
    simulation.run(simulation.now + 6_000)
    simulation.source.core.leases.is_draining = True
    simulation.finish()
    assert (simulation.row(JOB).node, simulation.history) == (simulation.source.name, "")


def test_neighbour_discounts_a_vm_from_an_overheated_node() -> None:
    simulation = QuickSimulation("never", duration_ms=60_000)
    source, target = simulation.source, simulation.peers[0]
    target.core.metrics = replace(target.core.metrics, discount_ppm=400_000)
    simulation.run(simulation.now + 6_000)

    def listed_price() -> int | None:
        return evacuation_price_ppm(source.core.nodes[target.name], source.core)

    assert simulation.row(JOB).home == source.name
    assert listed_price() is None
    source.core.metrics = replace(source.core.metrics, heat="distress")
    simulation.run(simulation.now + 6_000)
    assert listed_price() == 600_000
    assert source.core.migrate(JOB, target.name)
    simulation.run(simulation.now + 15_000)
    source.core.metrics = replace(source.core.metrics, heat="ok")
    simulation.run(simulation.now + 6_000)
    assert listed_price() == 600_000
    assert [attempt.discount_ppm for attempt in simulation.row(JOB).lives] == [400_000]
    simulation.finish()
    simulation.run(simulation.now + 3_000)
    assert listed_price() is None


def check_random_faults(seed: int, *, long_delays: bool = False) -> None:
    simulation = VmSimulation(seed, jobs=8, long_delays=long_delays)
    simulation.failure_rate = 0.15
    simulation.schedule_faults(250_000)
    simulation.schedule_drains(250_000)
    simulation.run(320_000)
    simulation.loss_rate = simulation.failure_rate = simulation.delay_rate = 0.0
    while set(simulation.states().values()) != {"ended"} and simulation.now < 900_000:
        simulation.run(simulation.now + 10_000)
    simulation.check_results()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_moves_under_random_faults(seed: int) -> None:
    check_random_faults(seed, long_delays=seed % 2 == 1)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
def test_moves_under_many_seeds(part: int) -> None:
    for seed in range(100 + part * 50, 150 + part * 50):
        check_random_faults(seed, long_delays=seed % 2 == 1)
