"""`resume`, new judges, errors that are not scored, extra tries, pauses and pilots."""

import pytest
from msgspec.structs import replace

from maxwell.batch.core.scores import recounted
from maxwell.errors import ConfigError
from maxwell.records.task_results import PIDS_MAX, TaskAttempt, TaskResult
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
    resumed,
    retried,
    run,
    spending,
)
from support.batch.judged_attempts import ACCEPTED, DECLINED, REJECTED, judged, pass_delay

PINNED_LOST = replace(LOST, node="")
STEPS = "m=a,b,c"


def scores(batch):
    assert batch.cursor.scores == recounted(batch.results, batch.cursor)
    return batch.cursor.scores


def test_resume_repeats_only_the_lost_answers_of_free_successes():
    batch = new_batch(4)
    exits = (SOLVED, billed(SOLVED), WRONG, SOLVED)
    run(batch, *(replace(exited, pid=pid) for pid, exited in enumerate(exits, 1)))
    lost_pids = frozenset({1, 2, 3})
    batch = resumed(batch, lost_pids=lost_pids)
    assert run(batch, replace(SOLVED, pid=5)) == [1]
    assert history(batch, 1) == [(0, "interrupted"), (0, "solved")]
    assert scores(batch).extra_tries == 0
    assert not planned(batch, "resume", lost_pids=lost_pids).has_work


def test_lost_answer_of_an_escalation_runs_again_on_its_step():
    batch = new_batch(1, escalate=STEPS)
    run(batch, replace(WRONG, pid=1), replace(SOLVED, pid=2))
    batch = resumed(batch, lost_pids=frozenset({1, 2}))
    run(batch, replace(SOLVED, pid=3))
    assert history(batch, 1) == [(0, "unsolved"), (1, "interrupted"), (1, "solved")]
    assert scores(batch).extra_tries == 0


def test_resume_gives_no_second_try_and_retry_counts_it_apart():
    batch = new_batch(3)
    run(batch, WRONG, LOST, SOLVED)
    assert (scores(batch).unsolved.names, scores(batch).unscored.names) == ({1: "t1"}, {2: "t2"})
    batch = resumed(batch)
    assert run(batch, SOLVED) == [2]
    assert not planned(batch, "resume").has_work
    assert scores(batch).extra_tries == 0
    batch = retried(batch)
    assert run(batch, SOLVED) == [1]
    assert (batch.cursor.succeeded, scores(batch).solved_by_extra_tries) == (3, 1)


@pytest.mark.parametrize("command", ["resume", "retry"])
def test_attempt_without_a_verdict_needs_only_its_judge(command):
    batch = new_batch(1, judge="j")
    run(batch, billed(judged(127)))
    batch = retried(batch, command=command)
    assert batch.result(1).judged_next.number == 1
    run(batch, billed(REJECTED))
    assert not batch.has_work
    assert history(batch, 1) == [(0, "unsolved")]
    assert (batch.result(1).attempts, batch.result(1).cost_microusd) == (1, 2 * CENT)


def test_late_rejection_after_an_outage_is_no_wrong_answer():
    batch = new_batch(1, judge="j", escalate=STEPS)
    exited = billed(judged(127), failed=1, last_error="503 overloaded")
    run(batch, replace(exited, judging=replace(exited.judging, command_models=exited.models)))
    batch = resumed(batch)
    run(batch, REJECTED, ACCEPTED)
    assert history(batch, 1) == [(0, "interrupted"), (0, "solved")]
    assert scores(batch).extra_tries == 0


def test_new_judge_sees_every_attempt_and_the_first_accepted_counts():
    batch = new_batch(1, judge="j", escalate=STEPS)
    run(batch, REJECTED, REJECTED, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    run(batch, REJECTED, ACCEPTED, ACCEPTED)
    assert outcomes(batch) == ["succeeded"]
    assert [step.result.solved for step in batch.cursor.steps] == [0, 1, 0]
    assert [point.solved for point in batch.cursor.curve] == [0, 1, 1]
    replaced = [one.work.replaced[0].verdict for one in batch.result(1).history]
    assert replaced == ["unsolved", "unsolved", "solved"]


def test_new_judge_that_rejects_all_solutions_starts_no_agent_until_another_resume():
    batch = new_batch(2, judge="j", escalate=STEPS, parallel=2)
    run(batch, ACCEPTED, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    slow = batch.start_attempt(spending(batch))
    run(batch, REJECTED)
    assert not batch.has_next
    batch.end_attempt(slow, REJECTED)
    assert outcomes(batch) == ["cancelled", "cancelled"]
    batch = resumed(batch)
    run(batch, ACCEPTED, ACCEPTED)
    assert history(batch, 1) == [(0, "unsolved"), (1, "solved")]


@pytest.mark.parametrize("verdict", [ACCEPTED, REJECTED])
def test_attempt_whose_work_is_gone_loses_the_old_judges_verdict(verdict):
    batch = new_batch(1, judge="j")
    run(batch, verdict)
    batch = resumed(batch, has_new_judge=True)
    batch.give_up_judging(batch.start_attempt(spending(batch)), "its output is gone")
    assert (batch.result(1).score, batch.has_work) == ("unscored", False)
    assert scores(batch).not_judged_again.names == {1: "t1"}
    batch = resumed(batch)
    run(batch, ACCEPTED)
    assert (outcomes(batch), scores(batch).extra_tries) == (["succeeded"], 0)
    assert not scores(batch).not_judged_again.count


def test_rejection_that_led_to_the_next_step_stands_if_its_work_is_gone():
    batch = new_batch(1, judge="j", escalate="m=a,b")
    run(batch, REJECTED, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    batch.give_up_judging(batch.start_attempt(spending(batch)), "its output is gone")
    run(batch, ACCEPTED)
    assert history(batch, 1) == [(0, "unsolved"), (1, "solved")]


def test_work_that_is_always_lost_is_repeated_only_twice():
    batch = new_batch(1, judge="j")
    for _ in range(3):
        run(batch, judged(75))
        pass_delay(batch)
        batch.give_up_judging(batch.start_attempt(spending(batch)), "its output is gone")
    assert (batch.has_work, batch.result(1).score) == (False, "unscored")


@pytest.mark.parametrize("escalate", ["", STEPS])
def test_command_and_judge_are_each_repeated_twice_after_75(escalate):
    batch = new_batch(1, judge="j", escalate=escalate)
    numbers = set()
    for exited in (DECLINED, DECLINED, judged(75), judged(75)):
        run(batch, exited)
        pass_delay(batch)
        numbers.add(batch.job_number(1))
    run(batch, judged(75))
    assert (len(numbers), scores(batch).unscored.count) == (4, 1)
    batch = resumed(batch)
    run(batch, ACCEPTED)
    assert history(batch, 1) == [(0, "interrupted"), (0, "interrupted"), (0, "solved")]
    assert scores(batch).extra_tries == 0


@pytest.mark.parametrize("node", ["", "b"], ids=["pinned", "portable"])
def test_each_resume_repeats_a_task_that_loses_its_node_twice(node):
    batch = new_batch(1, escalate=STEPS)
    for _ in range(2):
        run(batch, *[replace(LOST, node=node)] * 3)
        assert outcomes(batch) == ["failed"]
        batch = resumed(batch)


def test_repeats_after_75_do_not_use_up_those_after_a_lost_node():
    batch = new_batch(1, escalate=STEPS)
    for _ in range(3):
        for exited in (DECLINED, DECLINED):
            run(batch, exited)
            pass_delay(batch)
        run(batch, PINNED_LOST)
    assert outcomes(batch) == ["failed"]


def test_task_that_always_loses_its_node_stops_although_its_history_is_full():
    batch = new_batch(1, escalate=STEPS)
    for _ in range(PIDS_MAX):
        for _ in range(3):
            if batch.has_next:
                run(batch, PINNED_LOST)
        batch = resumed(batch)
    assert len(batch.result(1).history) == PIDS_MAX


def test_75_after_an_answer_makes_the_repeat_an_extra_try():
    batch = new_batch(1, escalate=STEPS)
    run(batch, billed(DECLINED))
    pass_delay(batch)
    run(batch, SOLVED)
    assert scores(batch).solved_by_extra_tries == 1


def test_75_is_an_ordinary_failure_without_a_judge_or_steps():
    batch = new_batch(1)
    run(batch, DECLINED)
    assert scores(batch).unsolved.count == 1


def test_retry_of_chosen_tasks_begins_at_the_first_step_and_leaves_the_others():
    batch = new_batch(4, escalate="m=a,b")
    run(batch, WRONG, WRONG, SOLVED)
    batch.pause("owner")
    with pytest.raises(ConfigError, match="'t3' has succeeded"):
        planned(batch, chosen={3})
    batch = retried(batch, chosen={2})
    assert run(batch, WRONG, SOLVED) == [2, 2]
    assert outcomes(batch) == ["cancelled", "succeeded", "succeeded", "cancelled"]
    assert (scores(batch).extra_tries, scores(batch).solved_by_extra_tries) == (2, 1)
    assert run(resumed(batch), SOLVED, SOLVED) == [4, 1]


def test_retry_stays_within_a_pilot_and_resume_runs_the_rest():
    batch = new_batch(4)
    batch.cursor.limit_to_pilot(2, 4)
    run(batch, SOLVED, WRONG)
    batch = retried(batch)
    assert run(batch, WRONG) == [2]
    batch = resumed(batch, tasks_max=3)
    assert run(batch, SOLVED) == [3]
    assert run(resumed(batch), SOLVED) == [4]


def test_attempt_that_an_earlier_release_left_without_a_verdict_is_only_judged():
    batch = new_batch(1, judge="j")
    run(batch, LOST)
    reason = "its judge gave no verdict: a program was not found (exit code 127)"
    old = TaskAttempt(number=1, verdict="interrupted", reason=reason)
    batch.results.set(1, TaskResult(outcome="failed", cause="judge_failed", history=(old,)))
    batch = resumed(batch)
    run(batch, ACCEPTED)
    assert history(batch, 1) == [(0, "solved")]


def test_attempts_that_break_a_working_judge_do_not_stop_every_resume():
    batch = new_batch(7, judge="j")
    run(batch, *[ACCEPTED, judged(127)] * 3)
    batch.pause("owner")
    batch = resumed(batch)
    assert run(batch, *[judged(127)] * 3, ACCEPTED) == [2, 4, 6, 7]


def test_new_judge_is_still_checked_if_its_first_run_gave_no_verdict():
    batch = new_batch(1, judge="j", escalate=STEPS)
    run(batch, ACCEPTED)
    batch = resumed(batch, has_new_judge=True)
    run(batch, judged(127))
    batch = resumed(batch)
    run(batch, REJECTED)
    assert outcomes(batch) == ["cancelled"]
    assert run(resumed(batch), ACCEPTED) == [1]


def test_reason_for_a_kill_does_not_make_its_job_a_finished_attempt():
    batch = new_batch(1, judge="j")
    reason = "its judge gave no verdict last time"
    run(batch, replace(LOST, outcome="killed", cause="kill_requested", reason=reason))
    assert batch.result(1).history[0].work is None
