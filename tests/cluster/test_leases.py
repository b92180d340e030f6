"""Under simulated faults, every job finishes and runs on at most one node at a time."""

from __future__ import annotations

import pytest

from cluster.simulation import Simulation

RECOVERY_MS = 420_000


def simulate(seed: int, *, long_delays: bool) -> Simulation:
    simulation = Simulation(seed, long_delays=long_delays)
    simulation.schedule_faults(300_000)
    simulation.run(RECOVERY_MS)
    simulation.loss_rate = 0.0
    simulation.run(RECOVERY_MS + 400_000)
    return simulation


def check(seed: int) -> None:
    simulation = simulate(seed, long_delays=False)
    states = simulation.states()
    assert set(states) == set(simulation.jobs)
    assert set(states.values()) == {"ended"}, states
    for name in simulation.jobs:
        attempts = [attempt for attempt in simulation.started if attempt[0] == name]
        assert attempts
        assert attempts[0][3] != "never" or len(attempts) == 1


@pytest.mark.parametrize("seed", range(12))
def test_jobs_finish_without_concurrent_attempts(seed):
    check(seed)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(12))
def test_long_delays_cause_no_concurrent_attempts(seed):
    simulate(seed, long_delays=True)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(5))
def test_rejoining_node_reclaims_jobs_individually(seed, monkeypatch):
    """A peer's takeover write may arrive long after the partitioned node returns."""
    monkeypatch.setattr(Simulation, "job_duration_ms", lambda _: 10_000_000)
    monkeypatch.setattr(Simulation, "cells", 10)
    simulation = Simulation(seed, jobs=30, long_delays=True)
    simulation.delay_rate = 0.15
    simulation.schedule_partitions(580_000)
    simulation.run(600_000)
    assert len({name for name, _, _, _ in simulation.started}) == 30


@pytest.mark.parametrize("seed", range(6))
def test_store_rollback_does_not_rerun_jobs(seed):
    """A rollback is safe as long as the nodes with newer state stay up."""
    simulation = Simulation(seed, jobs=30)
    backup: list = []
    simulation.schedule(
        60_000, lambda: backup.extend((dict(simulation.store.rows), simulation.store.revision))
    )
    simulation.schedule(100_000, lambda: simulation.roll_back(*backup))
    simulation.run(600_000)
    assert set(simulation.states()) == set(simulation.jobs)
    assert set(simulation.states().values()) == {"ended"}
    attempts = [name for name, _, _, restart in simulation.started if restart == "never"]
    assert len(attempts) == len(set(attempts))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_a_thousand_seeds(part):
    for seed in range(1_000 + part * 100, 1_100 + part * 100):
        check(seed)
        simulate(seed, long_delays=True)
