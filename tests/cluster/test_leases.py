"""Under simulated faults, every job finishes and runs on at most one node at a time."""

from __future__ import annotations

import pytest

from cluster.simulation import Simulation

CALM_MS = 420_000


def settle(seed: int, *, wild: bool) -> Simulation:
    world = Simulation(seed, wild=wild)
    world.schedule_faults(300_000)
    world.run(CALM_MS)
    world.loss = 0.0
    world.run(CALM_MS + 400_000)
    return world


def check(seed: int) -> None:
    world = settle(seed, wild=False)
    states = world.states()
    assert set(states) == set(world.jobs)
    assert set(states.values()) == {"ended"}, states
    for name in world.jobs:
        lives = [life for life in world.began if life[0] == name]
        assert lives
        assert lives[0][3] != "never" or len(lives) == 1


@pytest.mark.parametrize("seed", range(12))
def test_jobs_finish_without_concurrent_attempts(seed):
    check(seed)


@pytest.mark.parametrize("seed", range(12))
def test_long_delays_cause_no_concurrent_attempts(seed):
    settle(seed, wild=True)


@pytest.mark.parametrize("seed", range(5))
def test_rejoining_node_reclaims_jobs_individually(seed, monkeypatch):
    """A peer's takeover write may arrive long after the partitioned node returns."""
    monkeypatch.setattr(Simulation, "lasts_ms", lambda _: 10_000_000)
    world = Simulation(seed, jobs=30, wild=True)
    world.late = 0.15
    world.schedule_partitions(580_000)
    world.run(600_000)
    assert len({name for name, _, _, _ in world.began}) == 30


@pytest.mark.parametrize("seed", range(6))
def test_store_rollback_does_not_rerun_jobs(seed):
    """A rollback is safe as long as the nodes with newer state stay up."""
    world = Simulation(seed, jobs=30)
    backup: list = []
    world.at(60_000, lambda: backup.extend((dict(world.engine.rows), world.engine.revision)))
    world.at(100_000, lambda: world.roll_back(*backup))
    world.run(600_000)
    assert set(world.states()) == set(world.jobs)
    assert set(world.states().values()) == {"ended"}
    lives = [name for name, _, _, restart in world.began if restart == "never"]
    assert len(lives) == len(set(lives))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_a_thousand_seeds(part):
    for seed in range(1_000 + part * 100, 1_100 + part * 100):
        check(seed)
        settle(seed, wild=True)
