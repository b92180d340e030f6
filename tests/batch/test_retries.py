"""Retries, restarts and corrections run no solved task again, and count each cost once."""

import random
from collections import Counter

import msgspec
import pytest

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.charges import apply_charges
from maxwell.batch.core.cluster_exits import awaits_correction, correct, count_exit
from maxwell.batch.core.cursor import BatchCursor
from maxwell.records.call_approvals import CallUsage
from support.batch.driver import (
    CENT,
    LOST,
    SOLVED,
    WRONG,
    billed,
    history,
    new_batch,
    outcomes,
    planned,
    retried,
    run,
    spending,
)

OUTAGE = billed(WRONG, last_error="503")


def lose_next(batch):
    """Counts the next task as failed, because its node has gone silent after one call."""
    count_exit(batch, batch.start_attempt(spending(batch)), billed(LOST), ["b"], "job-id")


def test_retry_runs_only_failed_and_cancelled_tasks():
    batch = new_batch(6, failures_max=2)
    run(batch, SOLVED, WRONG, SOLVED, WRONG, WRONG)
    batch = retried(batch)
    assert run(batch, *[SOLVED] * 4) == [2, 4, 5, 6]
    assert (batch.cursor.succeeded, batch.cursor.earlier_successes) == (6, 2)


def test_retry_repeats_an_interrupted_step_but_not_a_failed_last_one():
    batch = new_batch(2, escalate="m=a,b")
    run(batch, WRONG, WRONG, WRONG, OUTAGE)
    batch = retried(batch)
    assert run(batch, SOLVED) == [2]
    assert outcomes(batch) == ["failed", "succeeded"]
    assert history(batch, 2) == [(0, "unsolved"), (1, "interrupted"), (1, "solved")]


@pytest.mark.parametrize("escalate", ["", "m=a,b"])
def test_retry_needs_a_total_that_covers_an_attempt(escalate):
    batch = new_batch(3, total=2 * CENT, escalate=escalate)
    run(batch, billed(SOLVED), billed(SOLVED))
    assert not batch.total_has_room(spending(batch))
    batch.stop_at_total(spending(batch))
    batch.cursor.total_spent_microusd = 2 * CENT
    assert "'b' has spent 0.02 USD" in planned(batch).shortfall()
    batch.raise_total(3 * CENT, has_job_limit=False)
    batch.stop_at_total(spending(batch))
    assert planned(batch).shortfall() is None


@pytest.mark.parametrize("escalate", ["", "m=a,b"])
def test_retry_leaves_out_a_task_that_turns_out_to_be_solved(escalate):
    batch = new_batch(2, escalate=escalate)
    lose_next(batch)
    run(batch, OUTAGE)
    batch = retried(batch)
    assert run(batch, SOLVED) == [2]
    assert not awaits_correction(batch, 1, "another-job")
    assert awaits_correction(batch, 1, "job-id")
    correct(batch, 1, billed(SOLVED, 3 * CENT))
    assert not awaits_correction(batch, 1, "job-id")
    assert (batch.cursor.succeeded, batch.cursor.failures, batch.cursor.silent) == (2, {}, {})
    assert spending(batch).spent_microusd == 4 * CENT


def test_corrected_wrong_answer_escalates():
    batch = new_batch(2, escalate="m=a,b")
    lose_next(batch)
    correct(batch, 1, WRONG)
    assert run(batch, SOLVED, SOLVED) == [2, 1]
    assert history(batch, 1) == [(0, "unsolved"), (1, "solved")]


def test_ledger_adds_the_calls_that_a_lost_job_did_not_report():
    batch = new_batch(1, escalate="m=a,b")
    run(batch, billed(LOST), billed(SOLVED))
    batch.cursor.has_charges = True
    batch.results.charged[1] = {"share": CallUsage(calls=3, cost_microusd=3 * CENT)}
    assert apply_charges(batch.results, batch.cursor, 1)
    assert not apply_charges(batch.results, batch.cursor, 1)
    assert [attempt.cost_microusd for attempt in batch.result(1).history] == [2 * CENT, CENT]
    assert batch.cursor.steps[0].result.cost_microusd == spending(batch).spent_microusd == 3 * CENT


@pytest.mark.parametrize("corrections", [[(10, 0)], [(55, 50), (10, 0)], [(35, 30), (10, 0)]])
def test_ledger_corrects_several_attempts_with_unconfirmed_cost(corrections):
    batch = new_batch(1, escalate="m=a,b")
    run(
        batch,
        billed(WRONG, 50, unconfirmed_microusd=50, reserve_charged=1),
        billed(SOLVED, 30, unconfirmed_microusd=30, reserve_charged=1),
    )
    batch.cursor.has_charges = True
    for cost, unconfirmed in corrections:
        used = CallUsage(calls=2, cost_microusd=cost, unconfirmed_microusd=unconfirmed)
        batch.results.charged[1] = {"share": used}
        assert apply_charges(batch.results, batch.cursor, 1)
        attempts = batch.result(1).history
        assert sum(one.cost_microusd for one in attempts) == cost
        assert sum(one.unconfirmed_microusd for one in attempts) == unconfirmed
        confirmed = [one.cost_microusd - one.unconfirmed_microusd for one in attempts]
        assert min(confirmed) >= 0
        assert [step.paid_microusd for step in batch.cursor.steps] == confirmed


@pytest.mark.parametrize("seed", range(20))
def test_interrupted_escalation_gives_the_answers_of_a_plain_loop(seed):
    rng = random.Random(seed)
    solving_step = {index: rng.randrange(4) for index in range(1, 13)}
    batch = new_batch(12, parallel=rng.randint(1, 5), escalate="m=a,b,c")
    answers = Counter()
    expected = Counter(
        (index, step) for index, last in solving_step.items() for step in range(min(last + 1, 3))
    )
    while batch.has_work or (batch := retried(batch)).has_work:
        while batch.has_next:
            batch.start_attempt(spending(batch))
        if rng.random() < 0.2:  # The node restarts.
            cursor = msgspec.json.decode(msgspec.json.encode(batch.cursor), type=BatchCursor)
            batch = Batch(batch.template, cursor, batch.results)
        index = rng.choice(sorted(batch.cursor.active))
        if rng.random() < 0.3:
            batch.end_attempt(index, rng.choice((LOST, OUTAGE, billed(WRONG, blocker="key"), None)))
            continue
        step = batch.result(index).next_step
        answers[index, step] += 1
        batch.end_attempt(index, billed(SOLVED if step == solving_step[index] else WRONG))
    assert answers == expected
    assert batch.cursor.succeeded == sum(step < 3 for step in solving_step.values())


def test_wrong_answer_that_arrives_after_the_end_leaves_its_next_step_unscored():
    batch = new_batch(1, escalate="m=a,b")
    lose_next(batch)
    batch = Batch(batch.template, batch.cursor, batch.results, has_finished=True)
    correct(batch, 1, WRONG)
    assert (batch.cursor.scores.unscored.count, batch.cursor.scores.unsolved.count) == (1, 0)
    batch = retried(batch)
    run(batch, WRONG)
    assert (batch.cursor.scores.unscored.count, batch.cursor.scores.unsolved.count) == (0, 1)
