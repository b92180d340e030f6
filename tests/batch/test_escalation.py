"""An escalation orders its attempts by results per cost, and finishes those that it starts."""

import random
from contextlib import suppress

import pytest

from maxwell.batch.core.step_totals import CURVE_POINTS_MAX
from maxwell.batch.core.total import Spending
from maxwell.config.escalation import parse_escalation
from maxwell.errors import ConfigError
from support.batch.driver import LOST, SOLVED, WRONG, billed, new_batch, outcomes, run


def simulate(tasks, total=None, parallel=1_024, seed=0):
    """Runs tasks, given as `(is_solved, cost)` for each step, that pay in four calls.

    Returns the cursor, and the step and index of each start. Attempts that were cut stay active.
    """
    escalate = "m=" + ",".join("abc"[: len(tasks[0])])
    batch = new_batch(len(tasks), total=total, parallel=parallel, escalate=escalate)
    rng = random.Random(seed)
    running = {}
    starts = []
    spent = 0
    while True:
        while batch.has_next and batch.total_has_room(Spending(spent)):
            index = batch.start_attempt(Spending(spent))
            step = batch.result(index).next_step
            running[index] = (step, 1)
            starts.append((step, index))
        if not running:
            return batch.cursor, starts
        step, call = running.pop(index := rng.choice(list(running)))
        is_solved, cost = tasks[index - 1][step]
        spent += cost * call // 4 - cost * (call - 1) // 4
        if total is not None and spent > total:
            return batch.cursor, starts
        if call < 4:
            running[index] = (step, call + 1)
            continue
        batch.end_attempt(index, billed(SOLVED if is_solved else WRONG, cost))


def test_first_attempts_come_first_and_then_the_cheapest_failures():
    tasks = [[(False, cost), (True, 100)] for cost in (30, 10, 20)]
    assert simulate(tasks, parallel=1)[1] == [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (1, 1)]


def test_step_that_solves_more_per_dollar_overtakes_one_that_solves_nothing():
    cursor, _ = simulate([[(False, 4), (False, 100), (True, 100)]] * 100, total=10_400, parallel=1)
    assert cursor.succeeded >= 45  # The total covers 50, or just the first two steps.


@pytest.mark.parametrize("seed", range(3))
def test_reserve_uses_the_costs_of_each_step(seed):
    rng = random.Random(seed)
    costs = [int(100_000 * rng.lognormvariate(0, 0.7)) for _ in range(300)]
    cursor, _ = simulate([[(False, cost), (True, 40 * cost)] for cost in costs], 8 * sum(costs))
    assert len(cursor.active) <= 1
    assert cursor.curve[-1].cost_microusd >= 0.95 * 8 * sum(costs)
    assert 16 <= len(cursor.curve) <= CURVE_POINTS_MAX


def test_untried_step_leaves_a_small_total_to_the_first_attempts():
    tasks = [[(n > 1, 20), (False, 2_000)] for n in range(8)]
    assert {simulate(tasks, 800, seed=seed)[0].succeeded for seed in range(20)} == {6}


def test_task_that_keeps_losing_its_node_waits_for_a_retry():
    batch = new_batch(1, escalate="m=a,b")
    run(batch, LOST, LOST)
    assert outcomes(batch) == ["queued"]
    run(batch, LOST)
    assert outcomes(batch) == ["failed"]


def test_any_text_parses_to_usable_values_or_is_refused():
    rng = random.Random(0)
    for _ in range(3_000):
        with suppress(ConfigError):
            name, values = parse_escalation("".join(rng.choices("aaé==, {\0\ud800", k=5)))
            assert "{" not in name
            assert all(value and b"\0" not in value.encode() for value in values)
