"""The scores and the advice that reports give for batches which the real core has run."""

import json
import re

import pytest
from msgspec.structs import replace

from maxwell.batch.views.advice import ending_hint
from maxwell.batch.views.attempt_verdicts import verdict_lines
from maxwell.batch.views.explanation import progress_line
from maxwell.batch.views.summary import batch_lines, batch_summary, explain_batch
from maxwell.batch.views.task_table import TaskTable
from maxwell.records.exit_causes import Cancellation
from maxwell.records.task_results import Task
from support.batch.driver import (
    CENT,
    LOST,
    SOLVED,
    WRONG,
    billed,
    new_batch,
    planned,
    resumed,
    retried,
    run,
    spending,
)
from support.batch.judged_attempts import ACCEPTED, DECLINED, REJECTED, judged, pass_delay
from support.batch.scored_status import advised, status

CRASH = Cancellation("killed", "the run was interrupted", "node_lost")
CTRL_C = Cancellation("killed", "interrupted by the user", "kill_requested")
KILLED = replace(SOLVED, outcome="killed", cause="kill_requested", exit_code=None)


def exported(batch, index, **values):
    task = Task(index=index, name=f"b-{index}", values=values, result=batch.result(index))
    return json.loads(TaskTable(values, len(batch.cursor.steps)).json_row(task))


def unconfirmed(cents):
    bill = {"unconfirmed_microusd": cents * CENT, "unconfirmed_uj": 10**9, "reserve_charged": 1}
    return replace(billed(LOST, cents * CENT, **bill), used_uj=10**9)


def test_wrong_answers_are_a_result_and_extra_tries_are_counted_apart():
    batch = new_batch(3, judge="check")
    run(batch, REJECTED, LOST, ACCEPTED)
    score = "1 solved, 1 unsolved, 1 unscored; could be 33.3 to 66.7 % of the 3 attempted"
    assert batch_summary(status(batch)).endswith(score)
    assert batch_lines([status(batch)], None)[-1] == "b: could be 33.3 to 66.7 % of the 3 attempted"
    assert advised(batch) == ["resume b"]
    run(batch := resumed(batch), ACCEPTED)
    assert advised(batch) == []
    run(batch := retried(batch), ACCEPTED)
    assert batch_summary(status(batch)).endswith("; 2 solved without the extra try")
    assert verdict_lines(batch.result(1))[-1] == "  attempt 2, an extra try: solved"
    row = exported(batch, 1, score="mine", maxwell_score="too")
    assert (row["score"], row["maxwell_score"]) == ("mine", "too")
    last = {"maxwell_maxwell_score": "solved", "extra_tries": 1, "solved_without_extra_tries": 0}
    last |= {"unconfirmed_uj": 0, "job_output": "", "judge_output": ""}
    assert list(row.items())[-6:] == list(last.items())


@pytest.mark.parametrize(
    ("exited", "escalate", "command"),
    [
        (WRONG, "", "retry b"),
        (WRONG, "m=a", "retry b --task ID"),
        (billed(SOLVED, truncated=1), "", "retry b --spend-max 0.03USD"),
    ],
)
def test_a_repair_or_an_own_limit_needs_extra_tries(exited, escalate, command):
    batch = new_batch(1, escalate=escalate, spend_max=CENT)
    run(batch, exited)
    assert advised(batch) == [command]
    assert "to continue" not in explain_batch(status(batch))


def test_advice_counts_a_varied_pilot_in_original_tasks():
    batch = new_batch(12)
    batch.cursor.limit_to_pilot(6, 12)
    batch.pause("owner")
    paused = status(batch)
    varied = replace(paused, batch=replace(paused.batch, vary={"model": ["a", "b", "c"]}))
    assert "`maxwell resume b --tasks-max 2`" in ending_hint(varied)
    assert "the pilot left out 6 runs" in ending_hint(varied)


def test_pilot_is_finished_before_it_grows():
    batch = new_batch(10)
    batch.cursor.limit_to_pilot(2, 10)
    run(batch, SOLVED)
    assert progress_line(status(batch)).startswith("b: 1 of 2 done")
    batch.pause("owner")
    assert advised(batch) == ["resume b --tasks-max 2"]
    run(batch := resumed(batch, tasks_max=2), SOLVED)
    assert status(batch).exit_code == 0
    assert "cancelled" not in explain_batch(status(batch))
    hint = "the pilot left out 8 tasks; to continue, run `maxwell resume b`"
    assert ending_hint(status(batch)) == hint


def test_time_left_ignores_earlier_failures():
    batch = new_batch(5)
    run(batch, WRONG, WRONG)
    batch.pause("owner")
    run(batch := resumed(batch), SOLVED)
    assert "2 unsolved, 0 active, about 20" in progress_line(status(batch))


@pytest.mark.parametrize("escalate", ["", "m=a,b"])
@pytest.mark.parametrize(
    ("exits", "room_cents"),
    [
        ([unconfirmed(90)], 100),
        ([billed(SOLVED), unconfirmed(99)], 99),
        ([*[SOLVED] * 8, billed(SOLVED, 90 * CENT)], 90),
    ],
    ids=["nothing confirmed", "crash", "one costly task"],
)
def test_advised_total_has_room_for_the_next_call(exits, room_cents, escalate):
    batch = new_batch(10, total=100 * CENT, escalate=escalate)
    run(batch, *exits)
    batch.cursor.cancel(CRASH)
    spent = batch.cursor.total_spent_microusd = spending(batch).spent_microusd
    (command,) = advised(batch)
    total = round(100 * float(re.fullmatch(r"resume b --total-spend-max (.*)USD", command)[1]))
    assert room_cents <= total - spent // CENT <= 3 * room_cents
    batch.raise_total(total * CENT, has_job_limit=False)
    assert planned(batch, "resume").shortfall() is None


def test_reservations_are_not_the_cost_of_a_success():
    batch = new_batch(2, total=300 * CENT)
    run(batch, replace(billed(SOLVED), used_uj=2 * 10**6), unconfirmed(46))
    batch.cursor.cancel(CRASH)
    assert "per solved task: 0.01 USD and 2.00 J" in explain_batch(status(batch))
    assert advised(batch) == ["resume b"]


def test_refused_judge_needs_a_higher_limit_and_no_new_judge():
    batch = new_batch(1, judge="check", spend_max=2 * CENT)
    run(batch, billed(judged(127), refused=1, wanted_microusd=5 * CENT))
    assert advised(batch) == ["resume b --spend-max 0.10USD"]


def test_judge_that_never_scores_leaves_an_extra_try():
    batch = new_batch(1, judge="check")
    for _ in range(3):
        run(batch, judged(75))
        pass_delay(batch)
    assert advised(batch) == ["resume b", "retry b --task ID"]


def test_broken_judge_is_quoted_and_must_be_repaired():
    batch = new_batch(3, judge="check", escalate="m=a,b")
    crash = {"error": "no such file \x1b[2J", "error_kind": "setup"}
    run(batch, *(replace(judged(2, crash["error"], answer), **crash) for answer in "xyz"))
    assert r"no such file \x1b[2J" in explain_batch(status(batch))
    assert "\x1b" not in explain_batch(status(batch))
    assert advised(batch) == ["resume b"]
    assert "repair what causes the error" in ending_hint(status(batch))


def test_judge_that_silently_rejects_everything_can_be_replaced():
    batch = new_batch(3, judge="check")
    run(batch, REJECTED, REJECTED, REJECTED)
    assert "`maxwell logs b-1`" in ending_hint(status(batch))
    assert advised(batch) == ["resume b --judge COMMAND"]


def test_job_that_crashed_is_not_offered_as_a_rejected_answer():
    batch = new_batch(3, judge="check")
    run(batch, WRONG, REJECTED, REJECTED)
    assert "`maxwell logs JOB`" in ending_hint(status(batch))


def test_new_judge_leaves_a_record_of_what_it_replaced_and_missed():
    batch = new_batch(2, judge="check", escalate="m=a,b")
    run(batch, ACCEPTED, REJECTED, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    batch.give_up_judging(batch.start_attempt(spending(batch)), "its output is gone")
    run(batch, ACCEPTED, ACCEPTED)
    loss = "could not be judged again: its output is gone"
    assert batch_summary(status(batch)).endswith(f"1 task (t1) {loss}")
    assert verdict_lines(batch.result(1))[-1].strip() == loss
    assert verdict_lines(batch.result(2))[1:3] == [
        "  attempt 1: solved",
        "    replaced verdict: unsolved",
    ]
    row = exported(batch, 2)
    assert (row["step_1_solved"], row["step_2_solved"]) == (1, 0)


def test_interruption_is_not_blamed_for_earlier_failures():
    batch = new_batch(3, judge="check", parallel=2)
    running = batch.start_attempt(spending(batch))
    run(batch, replace(REJECTED, reason="its judge rejected it"))
    for _ in range(3):
        run(batch, DECLINED)
        pass_delay(batch)
    batch.cursor.cancel(CTRL_C)
    batch.end_attempt(running, KILLED)
    outcome, *failures = explain_batch(status(batch)).splitlines()[:4]
    assert " s (interrupted by the user): 0 solved, 1 unsolved, 2 unscored" in outcome
    assert failures == [
        "unsolved: 1 × wrong answer (t2)",
        "unscored: 1 × exit code 75 (t3)",
        "unscored: 1 × killed or interrupted (t1)",
    ]
    assert "for the first failure, see `maxwell why b-2`" in explain_batch(status(batch))


def test_interruption_does_not_hide_an_error_that_was_being_repeated():
    batch = new_batch(3, judge="check", parallel=2)
    run(batch, DECLINED, DECLINED, judged(75))
    pass_delay(batch)
    run(batch, ACCEPTED)
    running = batch.start_attempt(spending(batch))
    batch.cursor.cancel(CTRL_C)
    batch.end_attempt(running, KILLED)
    assert "exit code 75" in batch.cursor.current(2, batch.result(2)).reason
    batch.close()
    assert "b-1 and 1 more had exited with 75" in status(batch).warnings[0]
    run(batch := resumed(batch), ACCEPTED)
    batch.cursor.cancel(CTRL_C)
    batch.close()
    assert "of b-2 had exited with 75" in status(batch).warnings[0]


def test_soft_limit_is_advised_only_for_the_latest_run():
    batch = new_batch(2, total=100 * CENT)
    run(batch, *[billed(WRONG, refused=1, hindered=1, blocker="total")] * 2)
    assert "delayed 2 calls; --soft-limit" in explain_batch(status(batch))
    run(batch := resumed(batch), billed(SOLVED))
    assert "--soft-limit" not in explain_batch(status(batch))
    run(batch, billed(SOLVED, hindered=1))
    assert "delayed 1 call; --soft-limit" in explain_batch(status(batch))
