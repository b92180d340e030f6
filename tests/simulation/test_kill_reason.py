"""An exit's cause decides whether a cluster restarts its job. Its reason, a text, does not."""

import pytest
from msgspec.structs import replace

from maxwell.cluster.jobs.vms.local_vms import LocalVms
from maxwell.records.exit_status import ExitStatus
from simulation.scenario import simulated
from simulation.steps import IDLE, funded_cluster, status_when

ENGINE_REASONS = [
    "the node was shut down",
    "its node was stopped",
    "its node ended without settling",
    "its VM was suspended to move to another node",
    "could not restore its checkpoint",
]


async def killed_job(world, node, cause, reason):
    """Kills a new job in its engine, so that the cluster learns nothing but the exit."""
    job = await world.submit(node, f"job{len(world.jobs)}", IDLE, restart="lost")
    await world.running(job)
    job.is_killed = True
    node.daemon.engine.placement.kill(job.name, ExitStatus("killed", cause, reason))
    return job


@simulated
async def test_reason_does_not_restart_a_killed_job(world):
    (node,) = await funded_cluster(world, "a")
    for reason in ENGINE_REASONS:
        job = await killed_job(world, node, "kill_requested", reason)
        ended = await world.wait(job)
        assert (ended.outcome, ended.reason, ended.restarts) == ("killed", reason, 0)


@simulated
async def test_shutdown_restarts_a_job_whatever_its_reason(world):
    (node,) = await funded_cluster(world, "a")
    job = await killed_job(world, node, "node_shutdown", "enough")
    restarted = await status_when(job, lambda status: status.restarts == 1)
    assert restarted.attempts.failures == 0


@pytest.fixture
def vm_handlers(monkeypatch):
    """Collects the `LocalVms` of the nodes that start."""
    handlers = []

    def create(*arguments):
        handlers.append(LocalVms(*arguments))
        return handlers[-1]

    monkeypatch.setattr("maxwell.cluster.member.LocalVms", create)
    return handlers


@simulated
async def test_only_the_cause_makes_a_killed_vm_lost(world, vm_handlers):
    """VMs are not simulated, so this passes another job's exit to the node's handler for VMs."""
    (node,) = await funded_cluster(world, "a")
    job = await killed_job(world, node, "kill_requested", "enough")
    ended = await world.wait(job)
    (vms,) = vm_handlers
    row = world.audit.rows[job.name]
    for reason in ENGINE_REASONS:
        assert not (await vms.on_exit(row, replace(ended, reason=reason))).is_lost
    assert (await vms.on_exit(row, replace(ended, cause="migrated"))).is_lost


@pytest.mark.parametrize("reason", ENGINE_REASONS)
def test_only_the_cause_makes_a_kill_count_against_retries(reason):
    assert ExitStatus("killed", "kill_requested", reason).is_failure
    assert not ExitStatus("killed", "node_shutdown", reason).is_failure
