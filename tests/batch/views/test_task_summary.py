"""Fits a task's input, answer and verdict into about 15 lines."""

import random
from unicodedata import east_asian_width

import pytest
from msgspec.structs import replace

from maxwell.batch.views.task_summary import TaskFacts, summary_lines
from maxwell.records.judging import AttemptWork, Judgement
from maxwell.records.model_bill import ModelBill
from maxwell.records.task_results import Task, TaskAttempt, TaskOutputs, TaskResult
from support.batch.sample_status import batch
from support.views.sample_job import JOB

WRONG = TaskAttempt(number=1, verdict="unsolved", work=AttemptWork())
ENDED = replace(JOB, name="eval-1", outcome="finished", models=(), warnings=())


def summary(outputs, *history, values=None, job=ENDED, has_judge=True, **result):
    result = TaskResult(**{"outcome": "failed", "history": history} | result)
    task = Task(index=1, name="eval-1", values=values or {"id": "a"}, result=result)
    status = batch(has_judge=has_judge, has_exact_values=True)
    facts = TaskFacts(status, job, task, result.deciding_attempt, outputs)
    return summary_lines(facts, state="eval-1: running", width=60)


def test_wrong_answer_hides_the_errors_of_a_clean_exit():
    outputs = TaskOutputs(job="41\n", job_errors="deprecated\n", judge="expected 42\n")
    values = {"id": "a", "question": "What is 6 times 7?\nReply with the number.", "key": "42"}
    usage = {"calls": 2, "cost_microusd": 63, "energy_uj": 2_000_000}
    assert summary(outputs, WRONG, values=values, reason="rejected", **usage) == [
        "eval-1: unsolved (rejected)",
        "",
        "  input     question: What is 6 times 7?",
        "            Reply with the number.",
        "            id: a | key: 42",
        "  answer    41",
        "  judge     expected 42",
        "  cost      0.000063 USD for 2 model calls, and about 2.00 J",
    ]


def test_task_without_a_judge_is_not_called_solved():
    attempt = replace(WRONG, verdict="solved")
    lines = summary(TaskOutputs(job="41\n"), attempt, outcome="succeeded", has_judge=False)
    assert lines[0] == "eval-1: succeeded (not judged)"


def test_unscored_task_shows_the_end_of_its_errors_and_the_providers():
    outputs = TaskOutputs(job_errors="".join(f"frame {n}\n" for n in range(9)) + "KeyError\n")
    job = replace(ENDED, models=(ModelBill(provider="openai", model="m", last_error="503"),))
    lines = summary(outputs, TaskAttempt(number=1, verdict="interrupted"), job=job)
    assert lines[0] == "eval-1: unscored"
    assert lines[3:10] == [
        "  answer    (no output)",
        "  stderr    frame 0 […]",
        "            frame 7",
        "            frame 8",
        "            KeyError",
        "  judge     (has not run)",
        "  warning   m: 503",
    ]


def test_an_exception_is_named_first_however_long_its_message():
    error = "agents.UsageLimitExceeded: the next request " + "is too much " * 14 + "for it"
    outputs = TaskOutputs(job_errors="frame\n" * 50 + f"{error}\n", judge="FAILED\n")
    values = dict.fromkeys("abc", "code\n" * 20)
    lines = summary(outputs, replace(WRONG, error=error), values=values)
    assert lines[2].startswith("  error     agents.UsageLimitExceeded: the next")
    assert " ".join(lines).count("for it") == 1


def test_a_judges_short_error_is_not_repeated():
    lines = summary(TaskOutputs(judge="expected 42\n"), replace(WRONG, error="expected 42"))
    assert [line for line in lines if "42" in line] == ["  judge     expected 42"]


def test_extra_try_and_replaced_verdict_are_named():
    first = replace(WRONG, work=AttemptWork(replaced=(Judgement("solved"),)))
    second = replace(WRONG, number=2, verdict="solved")
    lines = summary(TaskOutputs(), first, second, outcome="succeeded")
    assert lines[0] == "eval-1: solved by an extra try"
    assert (
        "1 unsolved (solved by the previous judge) | 2 solved (an extra try, shown above)"
        in " ".join(" ".join(lines).split())
    )


def test_unscored_attempt_has_its_reason_unless_the_title_does():
    first = TaskAttempt(number=1, verdict="interrupted", reason="interrupted by the user")
    second = replace(WRONG, number=2, verdict="solved")
    lines = summary(TaskOutputs(), first, second, outcome="succeeded")
    assert "1 unscored (interrupted by the user) | 2 solved" in " ".join(" ".join(lines).split())
    lines = summary(TaskOutputs(), first, replace(first, number=2), reason=first.reason)
    assert " ".join(lines).count("interrupted") == 1


@pytest.mark.parametrize("seed", range(20))
def test_any_texts_fit_and_stay_text(seed):
    generator = random.Random(seed)

    def text():
        pieces = ["word ", "x" * 90, "\n", "\x1b[2J", "\0", "\r", "\t", "\u202e", "\u2028", "漢"]
        return "".join(generator.choices(pieces, k=generator.choice([0, 1, 5, 50, 2_000])))

    values = {f"c{n}{text()[:3]}": text() for n in range(generator.randrange(1, 30))}
    outputs = TaskOutputs(job=text(), job_errors=text(), judge=text())
    history = [replace(WRONG, number=n + 1, work=None) for n in range(generator.randrange(1, 9))]
    lines = summary(outputs, *history, values=values, job=replace(ENDED, warnings=(text(),)))
    assert len(lines) <= 13
    for line in lines:
        assert line.isprintable()
        assert len(line) + sum(east_asian_width(one) == "W" for one in line) <= 60
