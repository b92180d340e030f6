import math
import random

import pytest

from maxwell.race.policy import Policy
from maxwell.race.progress import Progress

JOULE = 1_000_000


def simulate(curves, steps, *, slots=1, cost_uj=None):
    """Runs curves, which map a step to a value or None, and returns each one's number of steps."""
    trials = [Progress() for _ in curves]
    policy, turns, taken = Policy(trials, step_uj=JOULE), {}, [0] * len(curves)
    while sum(taken) < steps:
        while len(turns) < slots and (turn := policy.next_turn(turns)):
            turns[turn.trial] = turn
        assert turns
        for number, turn in list(turns.items()):
            taken[number] += 1
            value = curves[number](taken[number])
            effort_uj = JOULE if cost_uj is None else cost_uj[number]
            policy.record(turn, effort_uj, [] if value is None else [value])
            if turn.is_over(trials[number]):
                del turns[number]
    return taken


def learning(step):
    return 3 / math.sqrt(step)


@pytest.mark.parametrize("slots", [1, 2, 16])
@pytest.mark.parametrize(
    "loser",
    [
        lambda step: 3.0,
        lambda step: 3 - step * 1e-5,
        lambda step: math.nan,
        lambda step: -math.inf,
        lambda step: None,
        lambda step: 2.9 - step / 10 if step < 4 else None,
    ],
    ids=["flat", "creeping", "nan", "infinite", "silent", "hangs"],
)
def test_unproductive_trial_is_starved(loser, slots):
    lost, won = simulate([loser, learning], 400, slots=slots)
    assert won > 5 * lost


def test_cheaper_of_two_equal_curves_runs_more():
    expensive, cheap = simulate([learning, learning], 200, cost_uj=[4 * JOULE, JOULE])
    assert cheap > 3 * expensive


def test_slow_starter_is_revisited_and_overtakes():
    def late(step):
        return 3.0 if step < 12 else 3 * 0.8 ** (step - 12) - step / 100

    early, slow = simulate([lambda step: 1 + 1 / step, late], 400)
    assert slow > early


@pytest.mark.parametrize("slots", [1, 8])
def test_expensive_first_value_is_reached_despite_many_trials(slots):
    taken = simulate([lambda step: 1.0 if step >= 40 else None] * 100, 140, slots=slots)
    assert max(taken) >= 40


def test_idle_leader_does_not_hold_back_other_trials():
    policy = Policy([Progress(), Progress()], step_uj=JOULE)
    leader = policy.next_turn()
    policy.record(leader, 3 * JOULE, [3, 2, 1])
    policy.record(policy.next_turn([0], idle=[0]), 3 * JOULE, [9, 9, 9])
    assert policy.next_turn([0]) is None
    assert policy.next_turn([0], idle=[0]).trial == 1


@pytest.mark.parametrize("seed", range(5))
def test_allocation_ignores_scale_and_offset(seed):
    rng = random.Random(seed)
    tables = [[rng.randrange(99) + 999 // step for step in range(1, 300)] for _ in range(6)]

    def run(scale, offset):
        return simulate([lambda n, t=table: t[n] * scale + offset for table in tables], 200)

    assert run(1, 0) == run(2**-20, 0) == run(4, -(2**20))


def test_extreme_values_do_not_break_the_ranking():
    assert sum(simulate([lambda step: 1e308 * (-1) ** step, lambda step: 5e-324 / step], 50)) == 50


def test_no_trial_starts_without_room():
    policy = Policy([Progress(), Progress()], step_uj=JOULE)
    first = policy.next_turn()
    assert policy.next_turn([first.trial], may_start=False) is None
    assert policy.next_turn([first.trial]).trial == 1
