"""A shuffled batch starts each task once, in its recorded order, whatever interrupts it."""

import random

import msgspec
import pytest

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.cursor import BatchCursor
from maxwell.records.run_order import Shuffle
from support.batch.driver import LOST, SOLVED, WRONG, new_batch, outcomes, resumed, retried, run

ORDER = [3, 5, 2, 1, 4]
"""Seed 4, by `for n in 1 2 3 4 5; do echo $(printf 4:$n | sha256sum) $n; done | sort`."""


def shuffled(count, seed=4, **options):
    batch = new_batch(count, **options)
    batch.cursor.shuffle = Shuffle(seed, count)
    return batch


def restarted(batch):
    cursor = msgspec.json.decode(msgspec.json.encode(batch.cursor), type=BatchCursor)
    return Batch(batch.template, cursor, batch.results)


def test_rows_of_a_task_stay_together_and_added_rows_come_last():
    shuffle = Shuffle(seed=4, tasks=5, rows_per_task=2)
    indexes = [shuffle.index_at(turn) for turn in range(1, 13)]
    assert indexes == [5, 6, 9, 10, 3, 4, 1, 2, 7, 8, 11, 12]
    assert [shuffle.turn_of(index) for index in indexes] == [*range(1, 13)]


@pytest.mark.parametrize("escalate", ["", "m=a"])
def test_pilot_leaves_out_the_tasks_with_later_turns(escalate):
    batch = shuffled(5, escalate=escalate)
    batch.cursor.limit_to_pilot(2, 5)
    assert run(batch, SOLVED, WRONG) == ORDER[:2]
    assert outcomes(batch) == ["cancelled", "cancelled", "succeeded", "cancelled", "failed"]
    assert run(resumed(batch), SOLVED, SOLVED, SOLVED) == ORDER[2:]


@pytest.mark.parametrize("escalate", ["", "m=a"])
def test_tasks_that_a_chosen_one_has_passed_keep_their_order(escalate):
    batch = shuffled(5, escalate=escalate)
    batch.pause("owner")
    batch = retried(batch, chosen=frozenset({4}))
    assert run(batch, SOLVED) == [4]
    assert run(restarted(resumed(batch)), *[SOLVED] * 4) == ORDER[:4]


@pytest.mark.parametrize("seed", range(20))
def test_every_task_is_solved_once_through_losses_pauses_and_restarts(seed):
    draws = random.Random(seed)
    batch = shuffled(12, seed)
    started, solved = [], []
    while len(solved) < 12:
        if not batch.has_work:
            batch = resumed(batch)
        exited = draws.choice([SOLVED, SOLVED, LOST])
        started += run(batch, exited)
        if exited is SOLVED:
            solved.append(started[-1])
        if draws.random() < 0.3:
            batch.pause("owner")
        batch = restarted(batch)
    assert sorted(solved) == [*range(1, 13)]
    assert outcomes(batch) == ["succeeded"] * 12
    assert [*dict.fromkeys(started)] == [Shuffle(seed, 12).index_at(n) for n in range(1, 13)]
