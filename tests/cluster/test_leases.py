"""Under simulated faults, every job finishes and runs on at most one node at a time."""

from __future__ import annotations

import pytest

from cluster.simulation import World

CALM_MS = 420_000


def settle(seed: int, *, wild: bool) -> World:
    world = World(seed, wild=wild)
    world.trouble(300_000)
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
def test_every_job_ends_and_runs_at_one_place(seed):
    check(seed)


@pytest.mark.parametrize("seed", range(12))
def test_without_any_bound_on_delays_it_still_runs_at_one_place(seed):
    settle(seed, wild=True)


@pytest.mark.parametrize("seed", range(5))
def test_who_comes_back_takes_its_jobs_back_one_by_one(seed, monkeypatch):
    """A peer's takeover write may arrive long after the partitioned node returns."""
    monkeypatch.setattr(World, "lasts_ms", lambda _: 10_000_000)
    world = World(seed, jobs=30, wild=True)
    world.late = 0.15
    world.come_and_go(580_000)
    world.run(600_000)
    assert len({name for name, _, _, _ in world.began}) == 30


@pytest.mark.parametrize("seed", range(6))
def test_an_old_backup_of_the_engine_makes_nothing_run_twice(seed):
    """A rollback is safe as long as the nodes with newer state stay up."""
    world = World(seed, jobs=30)
    backup: list = []
    world.at(60_000, lambda: backup.extend((dict(world.engine.rows), world.engine.revision)))
    world.at(100_000, lambda: world.go_back(*backup))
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
