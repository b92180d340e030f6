"""An exit's cause decides whether a cluster restarts its job. Its reason, a text, does not."""

from maxwell.records.exit_status import ExitStatus
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, funded_cluster, status_when

ENGINE_REASONS = [
    "the node was shut down",
    "its node was stopped",
    "its node ended without settling",
    "its VM was suspended to move to another node",
    "could not restore its checkpoint",
]


async def killed_job(world, node, cause, reason, restart="lost"):
    """Kills a new job in its engine, so that the cluster learns nothing but the exit."""
    job = await world.submit(node, f"job{len(world.jobs)}", IDLE, restart=restart)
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


@simulated
async def test_only_the_cause_makes_a_kill_count_against_retries(world):
    (node,) = await funded_cluster(world, "a")
    for cause, failures in {"kill_requested": 1, "node_shutdown": 0, "migrated": 0}.items():
        for reason in ENGINE_REASONS:
            job = await killed_job(world, node, cause, reason, restart="on-failure")
            restarted = await status_when(job, lambda status: status.restarts == 1)
            assert restarted.attempts.failures == failures
            await world.kill(job)
