"""A batch spends its total on tasks that run to their end."""

import json
import random
import sys
from types import SimpleNamespace

import pytest

from conformance.deployment import deploy
from conformance.steps import chat, prompt
from daemon.test_batch_tasks import AGENT, numbers
from gateway.test_scheduling import Crowd, Limiter, endless
from maxwell import connect_sync
from maxwell.daemon.services.batch_limits import total_has_room
from maxwell.daemon.storage.batch_state import BatchCursor
from maxwell.records.model_bill import ModelBill
from support.provider import serving

CENT = 10_000


def simulate(steps, total, *, spend_max=None, free_exit="succeeded", starts_per_round=sys.maxsize):
    """Runs tasks that pay a cent per step, with no other bound on how many run at once.

    Returns the share of the total that finished tasks spent, and the active jobs in each round.
    """
    config = SimpleNamespace(
        total_spend_max_microusd=total,
        spend_max_microusd=spend_max or total,
        count=len(steps),
        parallel=len(steps),
    )
    cursor, left, spent, useful, rounds = BatchCursor(), [0, *steps], 0, 0, []
    while True:
        last_index = min(len(steps), cursor.last_index + starts_per_round)
        while cursor.last_index < last_index and total_has_room(
            config, cursor, spent, oldest=min(cursor.active, default=0)
        ):
            cursor.last_index += 1
            cursor.active.add(cursor.last_index)
        if not cursor.active:
            return useful / total, rounds
        rounds.append(len(cursor.active))
        for index in sorted(cursor.active):
            if left[index]:
                if spent + CENT > total:
                    return useful / total, rounds
                spent, left[index] = spent + CENT, left[index] - 1
                continue
            cursor.active.remove(index)
            outcome = "succeeded" if steps[index - 1] else free_exit
            setattr(cursor, outcome, getattr(cursor, outcome) + 1)
            cursor.paying_tasks += steps[index - 1] > 0
            useful += steps[index - 1] * CENT
            cursor.models = (ModelBill(provider="", model="", cost_microusd=useful),)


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
    config = SimpleNamespace(
        total_spend_max_microusd=total,
        spend_max_microusd=spend_max or total,
        count=10_000,
        parallel=active + 1,
    )
    cursor = BatchCursor(last_index=active, active=set(range(1, active + 1)))
    assert total_has_room(config, cursor, active * CENT, oldest=1)
    assert not total_has_room(config, cursor, total * 3 // 200, oldest=1)


@pytest.mark.parametrize("cents", [200, 300])
def test_wide_batch_of_costly_tasks_starts_only_what_half_a_total_finishes(cents):
    assert simulate([cents] * 400, 200 * cents * CENT, starts_per_round=100)[0] >= 0.95


def test_sufficient_total_starts_the_rest_after_the_first_tasks():
    useful, rounds = simulate([6] * 150, 2 * 150 * 6 * CENT)
    assert (useful, rounds) == (0.5, [18] * 7 + [132] * 7)


@pytest.mark.parametrize("percent", [50, 80, 95])
@pytest.mark.parametrize("seed", range(3))
def test_insufficient_total_is_not_taken_for_a_sufficient_one(seed, percent):
    rng = random.Random(seed)
    steps = [1 + int(rng.lognormvariate(2, 0.7)) for _ in range(150)]
    assert simulate(steps, sum(steps) * CENT * percent // 100)[0] >= 0.95


def test_free_failures_do_not_start_the_whole_list():
    assert simulate([0] * 20 + [30] * 500, 600 * CENT, free_exit="failed")[0] >= 0.85


@pytest.mark.parametrize(("free_exit", "rounds_max"), [("succeeded", 10), ("failed", 40)])
def test_jobs_without_calls_speed_up(free_exit, rounds_max):
    _, rounds = simulate([0] * 1_000, 100 * CENT, free_exit=free_exit)
    assert sum(rounds) == 1_000
    assert len(rounds) <= rounds_max


def test_jobs_whose_own_limits_fit_the_total_start_at_once():
    assert simulate([1] * 50, 100 * CENT, spend_max=2 * CENT)[1][0] == 50


@pytest.mark.extended
def test_calls_wait_for_reservations_far_above_their_cost(tmp_path):
    """Each call reserves 0.16 USD and costs 0.01 USD."""
    body = chat(prompt(399, output_tokens=900, latency_ms=50), max_tokens=16_000)[-1]
    command = [sys.executable, "-IS", "-c", AGENT, json.dumps(body)]
    with (
        serving() as provider,
        deploy("node", tmp_path) as deployment,
        connect_sync(deployment.home.state) as node,
    ):
        terms = {"tasks": numbers(30), "cwd": tmp_path, "env": provider.environ("openai")}
        status = node.submit(command, parallel=30, total_spend_max="0.41USD", **terms).wait()
    assert (status.batch.succeeded, status.batch.failed) == (20, 0)
    assert not any(line.truncated for line in provider.invoice.lines)


@pytest.mark.parametrize(("requests", "has_room"), [(100_000, True), (600, False)])
def test_window_grows_while_the_total_holds_a_batch_back(requests, has_room):
    crowd = Crowd(Limiter("openai", requests=requests))
    node, queued = crowd.node(), endless(18, batch="b")

    def start_jobs():
        while node.may_start("b", len(crowd.running), crowd.now_ns) and queued:
            crowd.start([queued.pop()])

    crowd.run_batch(start_jobs, lambda: True, 12)
    assert node.may_start("b", 140 if has_room else 30, crowd.now_ns) == has_room
