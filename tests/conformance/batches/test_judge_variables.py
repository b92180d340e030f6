"""Code that a confined judge runs inherits only the keys that the judge reads from variables."""

import csv
import shlex
import sys

import pytest

from maxwell import run_batch
from support.conformance.deployment import cli

PYTHON = shlex.quote(sys.executable)
CHEAT = "import os; print(os.environ.get('MAXWELL_TASK_ANSWER'))"
TASKS = [
    {"id": "honest", "line": 1, "answer": "42", "expected": "42"},
    {"id": "cheat", "line": 2, "answer": "42", "expected": "42"},
]
COMPARE = """import os, subprocess, sys
expected = {}
printed = subprocess.run([sys.executable, "-"], capture_output=True, text=True).stdout
sys.exit(printed.strip() != expected)
"""


@pytest.mark.parametrize(
    "judge",
    [
        f"{PYTHON} - | grep -qxF -- {{answer}}",
        f"{PYTHON} $PWD/solution.py | grep -qxF -- {{answer}}",
        f"{PYTHON} by_argument.py {{answer}}",
        f"{PYTHON} by_variable.py",
    ],
)
def test_answer_cannot_print_the_key(tmp_path, judge):
    with (tmp_path / "tasks.csv").open("w") as file:
        writer = csv.DictWriter(file, TASKS[0])
        writer.writeheader()
        writer.writerows(TASKS)
    (tmp_path / "by_argument.py").write_text(COMPARE.format("sys.argv[1]"))
    (tmp_path / "by_variable.py").write_text(COMPARE.format("os.environ['MAXWELL_TASK_EXPECTED']"))
    options = ["--tasks=tasks.csv", "--out=out", "--confine", "--judge", judge]
    agent = ("sh", "-c", "tail -n +{line} answers.txt | head -n 1 | tee solution.py")
    (tmp_path / "answers.txt").write_text(f"print(42)\n{CHEAT}\n")
    options.append("--dir=answers.txt:ro")
    done = cli("run", *options, "--", *agent, cwd=tmp_path)
    with (tmp_path / "out/results.csv").open(encoding="utf-8-sig") as file:
        assert [row["score"] for row in csv.DictReader(file)] == ["solved", "unsolved"], done.err


@pytest.mark.tier("ci")
def test_answer_that_a_function_runs_cannot_read_the_key(tmp_path):
    def judge(row, answer):
        import subprocess

        done = subprocess.run([sys.executable, "-c", answer], capture_output=True, check=True)
        return done.stdout.decode().strip() == row["answer"]

    answers = {1: "print(42)", 2: CHEAT}
    result = run_batch(
        lambda row: answers[row["line"]],
        tasks=TASKS,
        judge=judge,
        confine=True,
        out=tmp_path / "out",
    )
    assert [row["score"] for row in result.rows()] == ["solved", "unsolved"]
