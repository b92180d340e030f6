"""A batch spends its total on tasks that run to their end."""

import random
import sys

import pytest

from maxwell.batch.core.total import Spending
from support.batch.driver import CENT, SOLVED, WRONG, billed, new_batch


def simulate(steps, total, *, free_exit=SOLVED, starts_per_round=sys.maxsize, **options):
    """Runs tasks that pay a cent per step, with no other bound on how many run at once.

    Returns the share of the total that finished tasks spent, and the active jobs in each round.
    """
    batch = new_batch(len(steps), total=total, parallel=len(steps), **options)
    cursor = batch.cursor
    left = [0, *steps]
    spent = useful = 0
    rounds = []
    while True:
        last_index = min(len(steps), cursor.last_index + starts_per_round)
        spending = Spending(spent, call_microusd=CENT if spent else 0)
        while cursor.last_index < last_index and batch.total_has_room(spending):
            batch.start_attempt(spending)
        if not cursor.active:
            return useful / total, rounds
        rounds.append(len(cursor.active))
        for index in sorted(cursor.active):
            if left[index]:
                if spent + CENT > total:
                    return useful / total, rounds
                spent, left[index] = spent + CENT, left[index] - 1
                continue
            cost = steps[index - 1] * CENT
            batch.end_attempt(index, billed(SOLVED, cost) if cost else free_exit)
            useful += cost


@pytest.mark.parametrize("seed", range(5))
def test_tasks_of_very_unequal_cost_finish(seed):
    rng = random.Random(seed)
    steps = [1 + int(rng.lognormvariate(3, 1.2)) for _ in range(1_000)]
    assert simulate(steps, sum(steps) * CENT // 2)[0] >= 0.85


@pytest.mark.parametrize("covered", [2, 3, 5, 20])
def test_small_total_finishes_the_tasks_that_it_covers(covered):
    assert simulate([30] * 100, covered * 30 * CENT)[0] >= 0.85


@pytest.mark.parametrize("active", [150, 9_999])
@pytest.mark.parametrize(("cents", "spend_max"), [(500, None), (200, 200 * CENT)])
def test_first_calls_of_a_wide_batch_do_not_stop_its_starts(active, cents, spend_max):
    total = cents * CENT * (active + 1)
    batch = new_batch(10_000, total=total, spend_max=spend_max, parallel=active + 1)
    for _ in range(active):
        batch.start_attempt(Spending())
    assert batch.total_has_room(Spending(active * CENT))
    assert not batch.total_has_room(Spending(total // 4))


@pytest.mark.parametrize("cents", [200, 300])
def test_wide_batch_of_costly_tasks_starts_only_what_half_a_total_finishes(cents):
    assert simulate([cents] * 400, 200 * cents * CENT, starts_per_round=100)[0] >= 0.95


@pytest.mark.parametrize("options", [{}, {"escalate": "m=a,b"}])
@pytest.mark.parametrize(("steps", "first"), [(6, 18), (3, 9)])
def test_sufficient_total_starts_the_rest_after_the_first_tasks(steps, first, options):
    useful, rounds = simulate([steps] * 150, 2 * 150 * steps * CENT, **options)
    assert (useful, rounds) == (0.5, [first] * (steps + 1) + [150 - first] * (steps + 1))


@pytest.mark.parametrize("steps", [30, 90, 250, 450])
def test_long_tasks_of_equal_cost_finish_with_a_third_of_their_total(steps):
    assert simulate([steps] * 90, 30 * steps * CENT, starts_per_round=4)[0] >= 0.95


@pytest.mark.parametrize("percent", [50, 80, 95])
@pytest.mark.parametrize("seed", range(3))
def test_insufficient_total_is_not_taken_for_a_sufficient_one(seed, percent):
    rng = random.Random(seed)
    steps = [1 + int(rng.lognormvariate(2, 0.7)) for _ in range(150)]
    assert simulate(steps, sum(steps) * CENT * percent // 100)[0] >= 0.95


def test_free_failures_do_not_start_the_whole_list():
    assert simulate([0] * 20 + [30] * 500, 600 * CENT, free_exit=WRONG)[0] >= 0.85


@pytest.mark.parametrize(("free_exit", "rounds_max"), [(SOLVED, 10), (WRONG, 40)])
def test_jobs_without_calls_speed_up(free_exit, rounds_max):
    _, rounds = simulate([0] * 1_000, 100 * CENT, free_exit=free_exit)
    assert sum(rounds) == 1_000
    assert len(rounds) <= rounds_max


def test_jobs_whose_own_limits_fit_the_total_start_at_once():
    assert simulate([1] * 50, 100 * CENT, spend_max=2 * CENT)[1][0] == 50
