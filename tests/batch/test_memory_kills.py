"""A task that the host kills runs again twice, the last time alone, and is never unsolved."""

import pytest
from msgspec.structs import replace

from maxwell.batch.core.batch import Batch
from maxwell.records.judging import CLEAN_EXIT, Judging
from support.batch.driver import SOLVED, WRONG, history, new_batch, resumed, run, spending

KILLED = replace(SOLVED, outcome="killed", cause="host_memory", exit_code=137)
JUDGE_KILLED = replace(KILLED, judging=Judging(command=CLEAN_EXIT, exit_code=137))
ACCEPTED = replace(SOLVED, judging=Judging(command=CLEAN_EXIT, has_verdict=True, exit_code=0))


@pytest.mark.parametrize("options", [{}, {"judge": "check"}, {"escalate": "model=a,b"}], ids=str)
def test_task_is_unscored_after_three_kills_and_resume_allows_three_more(options):
    batch = new_batch(1, **options)
    for runs in (3, 6):
        run(batch, KILLED, KILLED, KILLED)
        assert history(batch, 1) == [(0, "interrupted")] * runs
        assert batch.cursor.scores.unscored.causes == {"host_memory": 1}
        batch = resumed(batch)


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_last_repeats_run_one_at_a_time_after_the_other_tasks(is_reloaded):
    batch = new_batch(3, parallel=3)
    assert run(batch, *[KILLED] * 4) == [1, 1, 2, 2]
    for index in (3, 1, 2):
        assert batch.has_next
        assert batch.start_attempt(spending(batch)) == index
        if is_reloaded:
            batch = Batch(batch.template, batch.cursor, batch.results)
        assert not batch.has_next
        batch.end_attempt(index, SOLVED)
    assert (batch.cursor.succeeded, batch.cursor.scores.extra_tries) == (3, 0)


def test_killed_judge_is_repeated_without_its_command():
    batch = new_batch(1, judge="check")
    run(batch, JUDGE_KILLED, JUDGE_KILLED, ACCEPTED)
    assert history(batch, 1) == [(0, "solved")]


def test_work_awaits_a_resume_after_three_killed_judges():
    batch = new_batch(1, judge="check")
    run(batch, *[JUDGE_KILLED] * 3)
    batch = resumed(batch)
    run(batch, ACCEPTED)
    assert history(batch, 1) == [(0, "solved")]


def test_repeats_do_not_count_towards_failures_max():
    batch = new_batch(2, failures_max=1)
    run(batch, KILLED, KILLED, SOLVED, SOLVED)
    assert batch.cursor.succeeded == 2


def test_each_step_has_its_own_repeats():
    batch = new_batch(1, escalate="model=a,b")
    run(batch, KILLED, KILLED, WRONG, KILLED, KILLED, SOLVED)
    assert history(batch, 1)[-1] == (1, "solved")


def test_own_memory_limit_is_unsolved():
    batch = new_batch(1)
    run(batch, replace(KILLED, outcome="out_of_memory", cause="memory_max"))
    assert batch.result(1).score == "unsolved"
