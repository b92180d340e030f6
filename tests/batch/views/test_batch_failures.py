"""A summary groups the tasks that are not solved by their error, in a few lines that add up."""

import re
from random import Random

import pytest
from msgspec.structs import replace

from maxwell.batch.core import failure_groups
from maxwell.batch.core.scores import changed, scores_of, with_scores
from maxwell.batch.status import batch_status
from maxwell.batch.views.failures import failure_label, failure_lines
from maxwell.batch.views.summary import explain_batch, short_bill
from maxwell.records.task_results import TaskAttempt, TaskResult
from support.batch.driver import LOST, SOLVED, new_batch, run
from support.batch.sample_status import batch

REASONS = {
    "wrong_answer": "its judge rejected it with exit code 1",
    "exited": "exit code 1",
    "timeout": "timed out after 2.03 s",
}
NAMES = new_batch(1).results.name


def failed(error, cause="exited", verdict="unsolved"):
    facts = {"cause": cause, "reason": REASONS[cause]}
    attempt = TaskAttempt(number=1, verdict=verdict, error=error, **facts)
    return TaskResult(outcome="failed", history=(attempt,), **facts)


def lines_of(*results):
    status = batch(failed=len(results))
    scores = scores_of(NAMES, enumerate(results, 1))
    return failure_lines(replace(status, batch=with_scores(status.batch, scores)))


def test_equal_errors_share_a_line_and_scores_stay_apart():
    missing, empty = failed("KeyError: 'a'"), failed("no answer", "wrong_answer")
    unscored = failed("KeyError: 'a'", verdict="interrupted")
    slow = [failed(line, "timeout") for line in ("loading", "thinking")]
    assert lines_of(empty, missing, missing, missing, unscored, *slow) == [
        "unsolved: 3 × exit code 1: KeyError: 'a' (t2, t3, t4)",
        "unsolved: 2 × timed out (t6, t7)",
        "unsolved: 1 × wrong answer: no answer (t1)",
        "unscored: 1 × exit code 1: KeyError: 'a' (t5)",
    ]


def test_errors_that_differ_in_values_share_a_line():
    errors = ["expected -5, got '3'", "expected 0.25, got 'it is x'", "too long"]
    assert lines_of(*(failed(error, "wrong_answer") for error in errors)) == [
        "unsolved: 2 × wrong answer: expected -5, got '3', and similar (t1, t2)",
        "unsolved: 1 × wrong answer: too long (t3)",
    ]


def words(generator):
    return " ".join("".join(generator.choices("abcdefgh", k=6)) for _ in range(2))


@pytest.mark.parametrize("start", ["expected ", ""])
def test_free_texts_do_not_hide_a_frequent_error_that_begins_late(start):
    generator = Random(1)
    results = [failed(start + words(generator), "wrong_answer") for _ in range(400)]
    results[300::10] = [failed("ImportError: no numpy", "wrong_answer")] * 10
    lines = lines_of(*results, failed("KeyError: 'a'"))
    assert len(lines) <= failure_groups.SHOWN_MAX
    assert any(re.search(r" (10|[789]) × wrong answer: ImportError: no numpy \(", x) for x in lines)
    assert "unsolved: 1 × exit code 1: KeyError: 'a' (t401)" in lines


@pytest.mark.parametrize("seed", range(10))
def test_groups_stay_bounded_and_add_up_while_results_change(seed):
    generator, results, scores = Random(seed), {}, scores_of(NAMES, ())
    pieces = ["Error: ", "'", '"', "[", "]", "7", "-0.5", "x", "y ", " ", "\x1b", "é" * 400]
    for _ in range(300):
        index, error = generator.randrange(60), generator.choices(pieces, k=generator.randrange(4))
        old = results.get(index, TaskResult(outcome="queued"))
        results[index] = failed("".join(error), generator.choice([*REASONS]))
        scores = changed(scores, NAMES, index, old, results[index])
        groups = scores.unsolved.failures
        assert len(groups) <= failure_groups.STORED_MAX
        assert sum(group.count for group in groups) == len(results)
        for group in groups:
            assert {results[named].cause for named in group.names} <= {group.cause}
    assert all(line.isprintable() for line in lines_of(*results.values()))


def test_a_summary_has_one_vocabulary_that_adds_up_to_the_runs():
    core = new_batch(10)
    core.cursor.limit_to_pilot(5, 10)
    run(core, SOLVED, replace(SOLVED, exit_code=2), LOST)
    core.pause("owner")
    status = batch_status(1, core.template, core.cursor, 10.0)
    for lines in (short_bill(status), explain_batch(status).splitlines()):
        assert ": 1 solved, 1 unsolved, 3 unscored" in lines[0]
        assert lines[1:4] == [
            "unsolved: 1 × exit code 2 (t2)",
            "unscored: 1 × the node was lost (t3)",
            "unscored: 2 × left unfinished",
        ]
        assert not re.search("succe|failed|cancelled|omitted", "\n".join(lines))


@pytest.mark.parametrize(
    ("cause", "has_judge", "label"),
    [
        ("wrong_answer", True, "wrong answer"),
        ("exited", True, "crash"),
        ("signal", False, "crash"),
        ("loop", True, "loop"),
        ("timeout", True, "timeout"),
        ("exited", False, "exit code 1"),
    ],
)
def test_each_way_to_be_unsolved_has_its_label(cause, has_judge, label):
    attempt = TaskAttempt(number=1, verdict="unsolved", cause=cause, exit_code=1)
    assert failure_label(attempt, has_judge=has_judge) == label
