"""An answer is unsolved once a judge that finishes on others has reached a limit on it twice."""

import pytest
from msgspec.structs import replace

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.scores import recounted
from maxwell.records.exit_status import JOB_TIMEOUT
from maxwell.records.judge_rules import reached_limit
from maxwell.records.judging import CLEAN_EXIT, Judging
from support.batch.driver import SOLVED, billed, history, new_batch, resumed, retried, run

VERDICT = Judging(command=CLEAN_EXIT, has_verdict=True, exit_code=0)
ACCEPTED = replace(SOLVED, judging=VERDICT)
REJECTED = replace(SOLVED, cause="wrong_answer", exit_code=1, judging=replace(VERDICT, exit_code=1))
WAITED = replace(
    SOLVED,
    outcome="trapped",
    cause="judge_failed",
    exit_code=None,
    judging=Judging(command=CLEAN_EXIT),
)
TIMED_OUT = replace(WAITED, judging=replace(WAITED.judging, reached_limit="timeout"))
TOO_LARGE = replace(WAITED, judging=replace(WAITED.judging, reached_limit="memory_max"))
KILLED = replace(WAITED, outcome="killed", cause="kill_requested")


def scores(batch):
    assert batch.cursor.scores == recounted(batch.results, batch.cursor)
    return [batch.result(index).score for index in range(1, batch.config.count + 1)]


@pytest.mark.parametrize("other", [ACCEPTED, REJECTED], ids=["accepted", "rejected"])
@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (TIMED_OUT, TIMED_OUT, "time"),
        (TOO_LARGE, TOO_LARGE, "memory"),
        (TIMED_OUT, TOO_LARGE, "memory or time"),
    ],
)
@pytest.mark.parametrize("index", [1, 2])
def test_answer_is_unsolved_before_or_after_the_other(index, first, second, words, other):
    batch = new_batch(2, judge="check")
    run(batch, *((first, second, other) if index == 1 else (other, first, second)))
    result = batch.result(index)
    assert (scores(batch)[index - 1], history(batch, index)) == ("unsolved", [(0, "unsolved")])
    assert f"reached the {words} limit twice" in result.reason
    assert (batch.cursor.failures[result.reason], batch.has_work) == (1, False)
    assert "judge_failed" not in batch.cursor.failures


def test_second_run_can_accept_the_answer():
    batch = new_batch(2, judge="check")
    run(batch, ACCEPTED, TIMED_OUT, ACCEPTED)
    assert (history(batch, 2), batch.cursor.scores.extra_tries) == ([(0, "solved")], 0)


def test_run_in_which_the_judge_waited_does_not_count():
    batch = new_batch(2, judge="check")
    run(batch, ACCEPTED, TIMED_OUT, WAITED)
    assert (scores(batch), batch.has_work) == (["solved", "unscored"], False)
    batch = resumed(batch)
    run(batch, TIMED_OUT)
    assert scores(batch) == ["solved", "unsolved"]


def test_judge_that_waits_to_repeat_a_failed_call_has_not_reached_its_limit():
    failed = billed(SOLVED, last_error="503 overloaded").models
    assert reached_limit(JOB_TIMEOUT, failed, was_kept_by_calls=False, has_spent_funds=False) == ""
    assert (
        reached_limit(
            JOB_TIMEOUT, billed(SOLVED).models, was_kept_by_calls=False, has_spent_funds=False
        )
        == "timeout"
    )


def test_first_run_still_counts_after_a_restart_and_a_kill():
    batch = new_batch(2, judge="check")
    run(batch, ACCEPTED, TIMED_OUT)
    batch = Batch(batch.template, batch.cursor, batch.results)
    run(batch, KILLED)
    batch = resumed(batch)
    run(batch, TIMED_OUT)
    assert scores(batch) == ["solved", "unsolved"]


def test_judge_that_never_finishes_stops_the_batch_and_resume_gets_past_its_answers():
    batch = new_batch(4, judge="check")
    run(batch, *[TIMED_OUT] * 6)
    assert (scores(batch), batch.has_work) == (["unscored"] * 4, False)
    batch = resumed(batch)
    assert run(batch, *[TIMED_OUT] * 3, ACCEPTED) == [1, 2, 3, 4]
    assert scores(batch) == ["unsolved"] * 3 + ["solved"]


def test_new_judge_gets_two_runs_and_must_itself_finish_on_another_answer():
    batch = new_batch(2, judge="check")
    run(batch, TIMED_OUT, TIMED_OUT, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    run(batch, *[TIMED_OUT] * 4)
    assert (scores(batch), batch.has_work) == (["unscored"] * 2, False)
    batch = resumed(batch, has_new_judge=True)
    assert run(batch, TIMED_OUT, ACCEPTED, ACCEPTED) == [1, 2, 1]
    assert scores(batch) == ["solved"] * 2


def test_escalation_moves_on_even_if_the_verdict_comes_late():
    batch = new_batch(2, judge="check", escalate="model=a,b")
    assert run(batch, TIMED_OUT, TIMED_OUT, ACCEPTED, ACCEPTED) == [1, 1, 2, 1]
    assert history(batch, 1) == [(0, "unsolved"), (1, "solved")]
    assert [step.result.unsolved for step in batch.cursor.steps] == [1, 0]
    assert (scores(batch), batch.cursor.failed) == (["solved"] * 2, 0)


def test_retry_gives_an_extra_try():
    batch = new_batch(2, judge="check")
    run(batch, ACCEPTED, TIMED_OUT, TIMED_OUT)
    batch = retried(batch)
    run(batch, ACCEPTED)
    assert batch.cursor.scores.solved_by_extra_tries == 1


def test_command_whose_provider_failed_is_not_blamed():
    failed = billed(TIMED_OUT, last_error="503 overloaded")
    failed = replace(failed, judging=replace(failed.judging, command_models=failed.models))
    batch = new_batch(2, judge="check")
    run(batch, ACCEPTED, failed, TIMED_OUT)
    assert (scores(batch), batch.result(2).judged_next) == (["solved", "unscored"], None)


def test_verdicts_that_an_earlier_release_stored_show_that_the_judge_finishes():
    batch = new_batch(2, judge="check")
    run(batch, REJECTED, WAITED)
    batch.cursor.has_judge_finished = None
    batch = resumed(batch)
    run(batch, TIMED_OUT, TIMED_OUT)
    assert scores(batch) == ["unsolved"] * 2
