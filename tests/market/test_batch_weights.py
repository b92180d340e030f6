"""The policy that turns verdicts and usage into weights."""

from random import Random

import pytest

from maxwell.market.batch_weights import WEIGHT_PPM_MIN, Evidence, shares_ppm, weigh
from maxwell.units import PPM

GOOD = Evidence(solved=90, ended=100, ended_cost=20_000, running=8, running_cost=800)


@pytest.mark.parametrize(
    ("rival", "weight_ppm"),
    [
        (Evidence(), PPM),
        (GOOD, PPM),
        (Evidence(running=500, running_cost=500 * 199), PPM),  # Slow tasks of the same cost.
        (Evidence(0, 1, 200), PPM),
        (Evidence(0, 100, 0), PPM),  # It takes nothing from the others.
        (Evidence(running=8, running_cost=20_000), WEIGHT_PPM_MIN),  # It only loops.
        (Evidence(10, 100, 20_000), WEIGHT_PPM_MIN),
        (Evidence(90, 100, 200_000), WEIGHT_PPM_MIN),
    ],
)
def test_batch_falls_behind_only_on_evidence(rival, weight_ppm):
    assert weigh({"good": GOOD, "rival": rival}) == {"good": PPM, "rival": weight_ppm}


def test_batches_are_equal_until_one_has_solved_a_task():
    rivals = {"hard": Evidence(0, 500, 10**9), "loop": Evidence(running=1, running_cost=10**12)}
    assert weigh(rivals) == {"hard": PPM, "loop": PPM}


def test_shares_follow_the_weights():
    assert shares_ppm({"a": PPM, "b": PPM // 4}) == {"a": 800_000, "b": 200_000}


def test_any_records_give_a_leader_and_bounded_weights_that_fall_with_cost():
    rng = Random(1)
    for _ in range(500):
        rivals = {}
        for name in range(rng.randint(1, 5)):
            ended, running = (rng.choice((0, 1, 7, 10**6)) for _ in range(2))
            costs = (count * rng.choice((0, 1, 999, 10**12)) for count in (ended, running))
            rivals[name] = Evidence(rng.randint(0, ended), ended, next(costs), running, next(costs))
        weights = weigh(rivals)
        assert max(weights.values()) == PPM
        assert min(weights.values()) >= WEIGHT_PPM_MIN
        record = rivals[0]
        dearer = record._replace(running_cost=2 * record.running_cost)
        assert weigh({0: dearer, 1: GOOD})[0] <= weigh({0: record, 1: GOOD})[0]


@pytest.mark.parametrize("chance", [0.1, 0.5, 0.9])
@pytest.mark.parametrize("tasks", [40, 150])
def test_luck_leaves_each_of_two_equal_batches_a_third(chance, tasks):
    for seed in range(20):
        rng = Random(seed)
        records, progress = {"a": Evidence(), "b": Evidence()}, {"a": 0.0, "b": 0.0}
        for _ in range(tasks):
            name = min(progress, key=progress.get)
            cost, record = 1 + int(1_000 * rng.lognormvariate(0, 0.8)), records[name]
            progress[name] += cost / weigh(records)[name]
            solved = record.solved + (rng.random() < chance)
            records[name] = Evidence(solved, record.ended + 1, record.ended_cost + cost)
        costs = [record.cost for record in records.values()]
        assert 3 * min(costs) >= sum(costs), seed
