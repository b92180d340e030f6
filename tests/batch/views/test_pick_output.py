"""The comparison and the status of a batch with `--pick`."""

import pytest

from maxwell.batch.views.advice import ending_hint
from maxwell.batch.views.explanation import progress_line
from maxwell.records.api.models import BatchProgress, Process
from maxwell.records.pick import Pick
from maxwell.records.task_results import Scores, TaskGroup
from support.batch.comparison.compared_batch import compare, record, text

THREE = {"m": ["a", "b", "c"]}
TASKS = ["s u s", "u u s", "s x s", "s x u", "s x x"]


def picked(tasks=TASKS, vary=THREE, by=(), **fields):
    pick = Pick(**{"goal": "best", "choice": 0, "has_ended": True, "is_priced": True} | fields)
    skipped = " ".join(tasks).count("x")
    return compare(tasks, vary, by=by, pick=pick, skipped=skipped, succeeded=1, outcome="finished")


def test_each_variant_keeps_its_tasks_and_differences_use_the_shared_ones():
    comparison = picked()
    figures = [(*g.values, g.pick_state, g.tasks, g.solved) for g in comparison.groups]
    assert figures == [("a", "pick", 5, 4), ("c", "closed", 4, 3), ("b", "closed", 2, 0)]
    assert [group.difference.value for group in comparison.groups[1:]] == [0, -0.5]
    assert (comparison.is_partial, comparison.is_paired) == (True, False)
    assert not any(group.possible_share for group in comparison.groups)
    assert "left out" not in text(comparison)


def test_saving_counts_each_skipped_run_at_its_mean():
    pick = picked().pick
    assert (pick.skipped, pick.saved_microusd, pick.saved_uj) == (4, 40, 400)


def test_cheapest_comes_first_although_another_scores_higher():
    comparison = picked(["u s"] * 20 + ["s x"], {"m": ["a", "b"]}, goal="cheapest", margin=2.5)
    _, better = comparison.groups
    assert (better.values, better.difference.value, better.is_within_noise) == (("b",), 1, False)
    assert "pick: m=a, as the cheapest in dollars within 2.5 points of the best" in text(comparison)


def test_grade_difference_uses_the_shared_tasks():
    pick = Pick(goal="best", choice=0)
    comparison = compare(["s2 s1", "s10 x"], pick=pick, is_graded=True)
    assert comparison.groups[1].grade_difference.value == -1


def test_variants_are_never_pooled():
    comparison = picked(by=["odd"])
    assert comparison.columns == ("odd", "m")
    assert sum(group.runs for group in comparison.groups) == 11


def test_each_value_of_another_column_has_the_pick_first_and_its_own_differences():
    comparison = picked(["u s", "s u", "u s", "s x"], {"m": ["a", "b"]}, by=["odd"])
    groups = [(*g.values, g.difference and g.difference.value) for g in comparison.groups]
    assert groups == [("0", "a", None), ("0", "b", 1), ("1", "a", None), ("1", "b", -1)]
    assert "points from pick" in text(comparison)


def test_each_repetition_has_the_pick_first():
    vary = {"m": ["a", "b"], "repetition": ["1", "2"]}
    comparison = picked(["u s s u", "u s x x"], vary, by=["repetition"])
    groups = [(*g.values, g.difference and g.difference.value) for g in comparison.groups]
    assert groups == [("1", "a", None), ("1", "b", 1), ("2", "a", None), ("2", "b", -1)]


def test_rows_that_the_pick_lacks_have_no_difference():
    comparison = picked(["s s s", "x s u"], by=["odd"])
    groups = [(*g.values, g.difference) for g in comparison.groups[3:]]
    assert groups == [("1", "b", None), ("1", "c", None), ("1", "a", None)]


def test_whole_table_with_unscored_runs_is_not_paired():
    pick = Pick(goal="best", choice=0)
    comparison = compare(["s s", "s i"], pick=pick, succeeded=3, failed=1)
    assert (comparison.is_partial, comparison.is_paired) == (False, False)
    assert "each variant has its own tasks" in text(comparison)


@pytest.mark.parametrize(
    ("tasks", "has_ended", "words"),
    [
        (TASKS[:-1], True, "the tasks ran out with rivals still open"),
        (TASKS, True, "later results or costs have reopened rivals"),
        (TASKS, False, "stopped with rivals still open"),
    ],
)
def test_open_rivals_are_named(tasks, has_ended, words):
    comparison = picked(tasks, rivals=(2,), has_ended=has_ended)
    assert not comparison.pick.is_decided
    for expected in ("pick so far: m=a", "open rivals: m=c", "can be wrong", words):
        assert expected in text(comparison)


@pytest.mark.parametrize("has_ended", [False, True])
def test_interrupted_pick_ends_with_the_plain_resume(has_ended):
    pick = Pick(goal="best", choice=0, rivals=(1,), has_ended=has_ended)
    counts = {"succeeded": 2, "failed": 1, "cancelled": 1}
    comparison = compare(["s s", "i -"], pick=pick, outcome="killed", **counts)
    assert text(comparison).endswith("\nto continue, run `maxwell resume b`")
    assert "--pick none" not in text(comparison)


def test_finished_pick_ends_with_how_to_complete_its_table():
    assert text(picked(rivals=(2,))).endswith("run `maxwell resume b --pick none`")


def status(outcome, pick, **counts):
    progress = record(BatchProgress, count=30, vary=THREE, columns=("m",), pick=pick, **counts)
    return record(Process, name="b", what="", batch=progress, outcome=outcome)


def test_progress_gives_an_upper_bound_and_the_pick_so_far():
    running = status(None, Pick(goal="best", choice=1, rivals=(0, 2)), succeeded=9, queued=21)
    assert "9 of at most 30 done, pick so far: m=b (2 open rivals)" in progress_line(running)


def test_only_unscored_runs_get_advice():
    pick = Pick(goal="best", choice=1, has_ended=True)
    counts = {"succeeded": 10, "failed": 5, "skipped": 15}
    unsolved = TaskGroup(5, causes={"exited": 5})
    assert not ending_hint(status("finished", pick, scores=Scores(unsolved=unsolved), **counts))
    scores = Scores(unsolved=TaskGroup(4), unscored=TaskGroup(1))
    hint = ending_hint(status("finished", pick, scores=scores, **counts))
    assert hint == "to continue, run `maxwell resume b`"
