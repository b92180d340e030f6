"""The division of an account's daily dollars among its judged batches."""

from random import Random

import pytest

from maxwell.market.batch_weights import Evidence
from maxwell.market.daily_plan import Claim, plan_day, task_microusd

TASK = 1_000


def claim(solved, ended, *, task=TASK, running=0, running_cost=0, queued=1_000):
    evidence = Evidence(solved, ended, ended * task, running, running_cost)
    return Claim(evidence, queued, evidence.cost, assumed_microusd=100 * TASK, jobs_min=4)


def test_lone_batch_and_ample_dollars_need_no_plan():
    assert plan_day({"alone": claim(90, 100)}, TASK) == {}
    assert plan_day({"good": claim(90, 100), "poor": claim(1, 100)}, 2_500 * TASK) == {}


def test_dollars_that_just_suffice_hold_no_task():
    plan = plan_day({"good": claim(90, 100), "poor": claim(1, 100)}, 2_000 * TASK)
    assert {(one.starts, one.runaway_microusd) for one in plan.values()} == {(None, None)}


def test_poor_batch_gets_what_the_good_one_does_not_need_but_for_one_task():
    plan = plan_day({"good": claim(90, 100, queued=500), "poor": claim(1, 100)}, 801 * TASK)
    assert (plan["good"].share_ppm, plan["good"].starts) == (600_000, None)
    assert plan["poor"].share_ppm == 400_000


def test_poor_batch_keeps_a_sixteenth_of_the_best_share():
    plan = plan_day({"good": claim(90, 100, queued=9_000), "poor": claim(1, 100)}, 3_200 * TASK)
    assert plan["good"].share_ppm / plan["poor"].share_ppm == pytest.approx(16, rel=0.001)
    assert plan["poor"].starts == 1


def test_new_batch_begins_with_a_few_jobs_and_an_equal_share():
    plan = plan_day({"good": claim(90, 100), "new": claim(0, 0)}, 300 * TASK)
    assert (plan["new"].share_ppm, plan["new"].jobs_max) == (500_000, 4)


def test_running_tasks_of_a_poor_batch_precede_new_tasks_of_a_good_one():
    poor = claim(1, 100, running=10, running_cost=5 * TASK)
    plan = plan_day({"good": claim(90, 100), "poor": poor}, 10 * TASK)
    assert plan["good"].starts == plan["poor"].starts == 0
    assert plan["poor"].runaway_microusd >= 5 * TASK


def test_loop_is_a_runaway_after_a_quarter_of_an_equal_share():
    loop = claim(0, 0, running=8, running_cost=100 * TASK)
    plan = plan_day({"good": claim(90, 100), "loop": loop}, 200 * TASK)
    assert (plan["loop"].starts, plan["loop"].runaway_microusd) == (0, 50 * TASK // 8)


def test_loop_gets_one_chance_for_all_its_jobs_before_any_verdict():
    slow = claim(0, 0, running=3, running_cost=TASK)
    loop = claim(0, 0, running=3, running_cost=19 * TASK)
    plan = plan_day({"slow": slow, "loop": loop}, 100 * TASK)
    assert plan["loop"].runaway_microusd == 15 * TASK // 3


def test_batch_whose_share_covers_little_begins_with_one_job():
    plan = plan_day({"one": claim(0, 0), "two": claim(0, 0)}, 30 * TASK)
    assert plan["one"].jobs_max == 1


def random_claim(rng):
    ended, running = rng.choice((0, 1, 9, 500)), rng.choice((0, 0, 1, 30))
    task = rng.choice((0, 1, TASK, 10**9))
    running_cost = running * rng.choice((0, task, 50 * TASK))
    terms = {"task": task, "running": running, "running_cost": running_cost}
    return claim(rng.randint(0, ended), ended, queued=rng.choice((0, 1, 10**6)), **terms)


def test_plans_neither_overspend_nor_stand_still():
    rng = Random(0)
    for _ in range(300):
        claims = {str(n): random_claim(rng) for n in range(rng.randint(2, 6))}
        left = rng.choice((0, 1, 50 * TASK, 10**12))
        plan = plan_day(claims, left)
        assert all(one.jobs_max >= 1 and (one.starts or 0) >= 0 for one in plan.values())
        # Each batch may try one task for its minimum share, or to end a standstill.
        further = {name: max(0, (one.starts or 0) - 1) for name, one in plan.items()}
        assert sum(n * task_microusd(claims[name].evidence) for name, n in further.items()) <= left
        waiting = [name for name, one in claims.items() if one.queued]
        if plan and waiting and not any(one.evidence.running for one in claims.values()):
            assert any(plan[name].starts != 0 for name in waiting)
