"""`--grade` gives the same grades in every mode, and no repair runs a finished agent again."""

from pathlib import Path

import pytest

from support.conformance.batch_interfaces import CommandLine
from support.conformance.deployment import cli
from support.conformance.scored_batch import WAYS, agent, agent_runs, assert_printed, batch, column
from support.program import await_true

__all__ = ["batch"]

GRADE = r"grade: (\S+)"
JUDGE = 'read -r word; echo "grade: $word"; test "$word" -ge 5 2>/dev/null'
"""Prints the answer as its grade, and accepts one of at least 5."""

every_way = pytest.mark.parametrize("way", WAYS)
on_a_node = pytest.mark.parametrize("way", ["node"])


def start(batch, answers, **options):
    rows = "".join(f"{name},{answer}\n" for name, answer in zip("abcde", answers, strict=False))
    Path("tasks.csv").write_text(f"id,answer\n{rows}")
    command = options.pop("command", agent())
    batch.start(command, **{"tasks": "tasks.csv", "judge": JUDGE, "grade": GRADE} | options)


@pytest.mark.tier("ci", cases=["node"])
@every_way
def test_rejected_answer_without_a_number_gets_the_lowest_grade(batch):
    start(batch, [9, "none", 2, -3])
    assert batch.wait() == 1
    assert column(batch, "score") == ["solved", "unsolved", "unsolved", "unsolved"]
    assert column(batch, "grade") == ["9.0", "-3.0", "2.0", "-3.0"]

    batch.resume(grade=r"grade: (\d+)")
    assert batch.wait() == 1
    assert column(batch, "grade") == ["9.0", "0.0", "2.0", "0.0"]
    assert agent_runs() == ["a", "b", "c", "d"]


@pytest.mark.parametrize("way", ["standalone", "carry"])
@pytest.mark.parametrize("repair", [{"grade": r"rating: (\S+)"}, {"judge": JUDGE}])
def test_accepted_answer_without_a_number_is_unscored_until_repaired(batch, repair):
    start(batch, [9, 2], judge=JUDGE.replace("grade:", "rating:"))
    assert batch.wait() == 1
    assert column(batch, "score") == ["unscored", "unsolved"]
    assert column(batch, "grade") == ["", "0.0"]
    assert_printed(batch, "--grade found no number")
    assert_printed(batch, f"`maxwell resume {batch.name} --grade REGEX")

    batch.resume(**repair)
    assert batch.wait() == 1
    assert column(batch, "score") == ["solved", "unsolved"]
    assert column(batch, "grade") == ["9.0", "2.0"]
    assert agent_runs() == ["a", "b"]


@every_way
def test_interrupted_judge_leaves_no_grade(batch):
    judge = f"if [ {{id}} = b ]; then echo grade: 1; exec sleep 600; fi; {JUDGE}"
    start(batch, [9, 8, 7], judge=judge, parallel=1)
    await_true("the judge of b runs", lambda: has_printed(batch, 2, b"grade: 1"))
    batch.interrupt()
    assert batch.wait() != 0
    assert column(batch, "grade") == ["9.0", "", ""]

    batch.resume(judge=JUDGE)
    assert batch.wait() == 0
    assert column(batch, "grade") == ["9.0", "8.0", "7.0"]
    assert agent_runs() == ["a", "b", "c"]


def has_printed(batch, index, text):
    if isinstance(batch, CommandLine):
        return text.decode() in batch.errors(index)
    return text in batch.output(index)


@on_a_node
def test_grade_is_read_from_any_part_of_long_output(batch):
    filler = "head -c 30000000 /dev/zero | tr '\\0' x | fold -w 2000"
    judge = f"if [ {{id}} = a ]; then echo grade: 6; {filler}; else {filler}; echo grade: 7; fi"
    start(batch, [1, 1], judge=judge)
    assert batch.wait() == 0
    assert column(batch, "grade") == ["6.0", "7.0"]


@on_a_node
def test_agent_cannot_print_its_own_grade_and_a_failed_one_gets_zero(batch):
    script = "echo 'grade: 10'; echo 'grade: 10' >&2; case $0 in b1) exit 3;; c1) sleep 600;; esac"
    start(batch, [1, 1, 1], command=agent(script), judge="false", timeout="2s")
    assert batch.wait() == 1
    assert column(batch, "cause") == ["wrong_answer", "exited", "timeout"]
    assert column(batch, "grade") == ["0.0"] * 3


@on_a_node
def test_failure_that_no_judge_sees_gets_zero(batch):
    start(batch, [9], command=["sh", "-c", "echo 9; while :; do :; done"], energy_max="200mJ")
    assert batch.wait() == 1
    (row,) = batch.rows()
    assert (row["cause"], row["score"], row["grade"]) == ("energy_max", "unsolved", "0.0")


@on_a_node
def test_escalation_and_extra_try_give_the_grade_of_the_deciding_attempt(batch):
    script = "case $0 in a1) echo 4;; a2) echo 8;; b1) echo 3;; b2) echo 1;; b3) echo 6;; esac"
    start(batch, [1, 1], command=agent(script), escalate="model=small,large")
    assert batch.wait() == 1
    assert column(batch, "grade") == ["8.0", "1.0"]

    batch.retry(task=["b"])
    assert batch.wait() == 0
    assert column(batch, "grade") == ["8.0", "6.0"]


@on_a_node
def test_resume_grades_a_batch_that_had_no_grades(batch):
    Path("tasks.csv").write_text("id,answer,grade\na,9,first\nb,2,second\n")
    batch.start(agent(), tasks="tasks.csv", judge=JUDGE)
    assert batch.wait() == 1
    assert "maxwell_grade" not in batch.rows()[0]

    batch.resume(grade=GRADE)
    assert batch.wait() == 1
    assert column(batch, "grade") == ["first", "second"]
    assert column(batch, "maxwell_grade") == ["9.0", "2.0"]
    assert list(batch.rows()[0])[-3:] == ["maxwell_grade", "job_output", "judge_output"]
    assert agent_runs() == ["a", "b"]


@on_a_node
def test_resume_refuses_a_grade_without_a_judge(batch):
    batch.start(agent(), tasks="tasks.csv")
    assert batch.wait() == 0
    batch.resume(grade=GRADE)
    assert batch.wait() != 0
    assert_printed(batch, "grade: requires a judge")


def test_single_job_has_a_grade(shared_deployment, tmp_path):
    node = ("--node", shared_deployment("node").home.state)
    options = ("--name=graded", "--wait", f"--judge={JUDGE}", f"--grade={GRADE}")
    assert cli("submit", *node, *options, "--", "echo", "7", cwd=tmp_path).code == 0
    assert b"its grade is 7" in cli("why", "graded", *node).out


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--judge=true", "--grade=(\\d"], "--grade: invalid pattern"),
        (["--judge=true", "--grade=\\d+"], "--grade: pattern has 0 capture groups"),
        (["--judge=true", "--grade=(\\d+)/(\\d+)"], "--grade: pattern has 2 capture groups"),
        (["--grade=(\\d+)"], "--grade requires --judge"),
    ],
)
def test_bad_pattern_is_refused_before_anything_runs(tmp_path, options, problem):
    (tmp_path / "tasks.txt").write_text("a\n")
    done = cli("run", "--tasks=tasks.txt", *options, "--", "touch", "ran", cwd=tmp_path)
    assert (done.code != 0, problem in done.err) == (True, True), done.err
    assert not (tmp_path / "ran").exists()
