"""A command or a judge whose first results are all one crash is stopped, and gets no score."""

import random

import pytest
from msgspec.structs import replace

from maxwell.batch.core.scores import recounted
from maxwell.records.exit_status import ExitStatus
from maxwell.records.judging import CLEAN_EXIT, Judging
from support.batch.driver import SOLVED, billed, history, new_batch, resumed, retried, run, spending

VERDICT = Judging(command=CLEAN_EXIT, has_verdict=True, exit_code=0)
ACCEPTED = replace(SOLVED, judging=VERDICT)
REJECTED = replace(SOLVED, cause="wrong_answer", exit_code=1, judging=replace(VERDICT, exit_code=1))


def crashed(error, kind):
    """Returns a job whose command has crashed after a model's reply."""
    command = ExitStatus("finished", "exited", "", 1, error=error, error_kind=kind)
    exited = billed(replace(SOLVED, exit_code=1, error=error, error_kind=kind))
    judging = replace(VERDICT, command=command, command_models=exited.models, exit_code=1)
    return replace(exited, judging=judging)


def judge_crashed(error, kind):
    return replace(REJECTED, error=error, error_kind=kind)


NO_MODULE = ("ModuleNotFoundError: No module named 'tools'", "setup")
NO_KEY = ("KeyError: 'text'", "crash")
NO_JSON = ("json.decoder.JSONDecodeError: Expecting value: line 1 column 1 (char 0)", "answer")
both_roles = pytest.mark.parametrize("failure", [crashed, judge_crashed])


def scores(batch):
    kept, counted = batch.cursor.scores, recounted(batch.results, batch.cursor)
    assert kept.unsolved.causes == counted.unsolved.causes
    assert kept.unscored.causes == counted.unscored.causes
    return [batch.result(index).score for index in range(1, batch.config.count + 1)]


def varied(tasks, **options):
    batch = new_batch(2 * tasks, judge="check", **options)
    list_layout = replace(batch.template.tasks, vary={"model": ["a", "b"]})
    batch.template = replace(batch.template, tasks=list_layout)
    return batch


def play(batch, exit_of, rng=None):
    """Runs a batch to its end, and returns the tasks whose jobs have run."""
    running, ended = [], []
    while batch.has_work:
        while batch.has_next:
            index = batch.start_attempt(spending(batch))
            if not batch.skip_if_stopped(index):
                running.append(index)
        if running:
            ended.append(running.pop(rng.randrange(len(running)) if rng else 0))
            batch.end_attempt(ended[-1], exit_of(ended[-1]))
    batch.close()
    return ended


@both_roles
@pytest.mark.parametrize("error", [NO_MODULE, NO_KEY])
def test_three_crashes_stop_the_batch_and_a_repair_costs_no_try(failure, error):
    batch = new_batch(10, judge="check")
    assert play(batch, lambda _: failure(*error)) == [1, 2, 3]
    assert error[0] in batch.cursor.cancellation.reason
    assert set(scores(batch)) == {"unscored"}
    batch = resumed(batch)
    assert batch.is_judge_next == (failure is judge_crashed)
    play(batch, lambda _: ACCEPTED)
    assert (set(scores(batch)), batch.cursor.scores.extra_tries) == ({"solved"}, 0)


@both_roles
def test_error_that_an_answer_can_cause_is_unsolved(failure):
    batch = new_batch(5, judge="check")
    play(batch, lambda _: failure(*NO_JSON))
    assert scores(batch) == ["unsolved"] * 5


UNCLEAR_ONLY_FOR_A_COMMAND = pytest.mark.parametrize(
    ("failure", "error", "score"),
    [
        (crashed, NO_KEY, "unsolved"),
        (crashed, NO_MODULE, "unscored"),
        (judge_crashed, NO_KEY, "unscored"),
        (judge_crashed, NO_MODULE, "unscored"),
    ],
)


@UNCLEAR_ONLY_FOR_A_COMMAND
def test_resume_without_a_repair(failure, error, score):
    batch = new_batch(10, judge="check")
    play(batch, lambda _: failure(*error))
    batch = resumed(batch)
    assert len(play(batch, lambda _: failure(*error))) == (10 if score == "unsolved" else 6)
    assert set(scores(batch)) == {score}


@UNCLEAR_ONLY_FOR_A_COMMAND
def test_two_crashes(failure, error, score):
    batch = new_batch(2, judge="check")
    play(batch, lambda _: failure(*error))
    assert scores(batch) == [score] * 2


def test_judge_that_crashes_on_each_tasks_own_key_gives_no_score():
    batch = new_batch(5, judge="check")
    play(batch, lambda index: judge_crashed(f"KeyError: '{'k' * index}'", "crash"))
    assert set(scores(batch)) == {"unscored"}


def test_crash_after_a_failed_command_does_not_prove_the_judge():
    batch = new_batch(3, judge="check")
    failed = crashed(*NO_JSON)
    failed = replace(failed, judging=replace(failed.judging, crash="KeyError"))
    play(batch, lambda index: failed if index == 1 else judge_crashed(*NO_KEY))
    assert scores(batch) == ["unsolved", "unscored", "unscored"]


def test_first_verdict_after_a_resume_scores_the_answers_that_crash_the_judge():
    batch = new_batch(6, judge="check")
    play(batch, lambda _: judge_crashed(*NO_KEY))
    batch = resumed(batch)
    play(batch, lambda index: ACCEPTED if index == 5 else judge_crashed(*NO_KEY))
    assert scores(batch) == ["unsolved"] * 4 + ["solved", "unsolved"]


@both_roles
def test_names_that_differ_between_tasks_come_from_the_answers(failure):
    batch = new_batch(5, judge="check")
    play(batch, lambda index: failure(f"NameError: name '{'f' * index}' is not defined", "setup"))
    assert scores(batch) == ["unsolved"] * 5


@both_roles
def test_repetitions_of_one_task_stop_nothing(failure):
    batch = new_batch(12, judge="check")
    list_layout = replace(batch.template.tasks, vary={"repetition": ["1", "2", "3", "4"]})
    batch.template = replace(batch.template, tasks=list_layout)
    play(batch, lambda index: failure(*NO_KEY) if index <= 4 else ACCEPTED)
    assert scores(batch) == ["unsolved"] * 4 + ["solved"] * 8


@both_roles
def test_repair_after_a_small_pilot_costs_no_task(failure):
    batch = new_batch(5, judge="check")
    batch.cursor.limit_to_pilot(2, 5)
    batch.reload_queue()
    assert play(batch, lambda _: failure(*NO_KEY)) == [1, 2]
    batch = resumed(batch)
    play(batch, lambda _: ACCEPTED)
    assert scores(batch) == ["solved"] * 5


def test_new_judge_that_crashes_alike_is_no_consent():
    batch = new_batch(5, judge="check")
    play(batch, lambda _: judge_crashed(*NO_KEY))
    batch = resumed(batch, has_new_judge=True)
    assert play(batch, lambda _: judge_crashed(*NO_KEY)) == [1, 2, 3]
    assert set(scores(batch)) == {"unscored"}


def test_other_variant_goes_on():
    batch = varied(10)
    ended = play(batch, lambda index: crashed(*NO_MODULE) if index % 2 else ACCEPTED)
    assert ([index for index in ended if index % 2], len(ended)) == ([1, 3, 5], 13)
    assert scores(batch) == ["unscored", "solved"] * 10
    assert batch.result(19).history[-1].error == NO_MODULE[0]
    batch = resumed(batch)
    play(batch, lambda _: ACCEPTED)
    assert (set(scores(batch)), batch.cursor.scores.extra_tries) == ({"solved"}, 0)


@both_roles
@pytest.mark.parametrize("seed", range(20))
def test_slow_success_gives_the_quick_crashes_their_verdicts(failure, seed):
    """The first task of each variant works, and ends at any time."""
    rng = random.Random(seed)
    batch = varied(12, parallel=6)
    crashing = {index for index in range(3, 25) if rng.random() < 0.8}
    error = rng.choice((NO_MODULE, NO_KEY))
    ended = play(batch, lambda index: failure(*error) if index in crashing else ACCEPTED, rng)
    assert sorted(ended) == list(range(1, 25))
    assert scores(batch) == ["unsolved" if n in crashing else "solved" for n in range(1, 25)]
    assert batch.cursor.cancellation is None


@both_roles
def test_crashes_start_no_further_step(failure):
    batch = new_batch(5, judge="check", escalate="m=a,b")
    play(batch, lambda _: failure(*NO_MODULE))
    assert [history(batch, index) for index in (1, 4)] == [[(0, "interrupted")], []]


def test_released_verdict_moves_a_task_to_the_next_step():
    batch = new_batch(1, judge="check", escalate="m=a,b")
    run(batch, crashed(*NO_KEY), ACCEPTED)
    assert history(batch, 1) == [(0, "unsolved"), (1, "solved")]


def test_retry_of_known_crashes_keeps_them_unsolved():
    batch = new_batch(5, judge="check")
    play(batch, lambda index: crashed(*NO_MODULE) if index > 1 else ACCEPTED)
    batch = retried(batch)
    play(batch, lambda _: crashed(*NO_MODULE))
    assert scores(batch) == ["solved", *["unsolved"] * 4]


def test_missing_variable_gives_no_verdict_although_other_tasks_work():
    batch = new_batch(3, judge="check")
    run(batch, ACCEPTED, crashed("KeyError: 'SEARCH_KEY'", "variable"), REJECTED)
    assert scores(batch) == ["solved", "unscored", "unsolved"]
