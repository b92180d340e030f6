"""A confined judge's programs keep each variable that they may read."""

import subprocess

import pytest

from maxwell.config.schema import ProcessConfig
from maxwell.config.tasks import column_variables
from maxwell.runtimes.command.judge import judge_config

COLUMNS = ["id", "answer", "test", "rubric"]
FILES = {
    "reads_test.sh": 'env; : "$MAXWELL_TASK_TEST"',
    "reads_answer.sh": 'env; : "$MAXWELL_TASK_ANSWER"',
    "reads_any.sh": "env | grep MAXWELL_TASK_",
}


@pytest.mark.parametrize(
    ("judge", "lacking"),
    [
        ("env", []),
        ("env; : {id}", []),
        ("env; : {answer}", ["answer"]),
        ("env; : {test}", ["answer", "test"]),
        ("env; : {test} $MAXWELL_TASK_ANSWER", ["test"]),
        ("sh reads_test.sh", ["answer"]),
        ("sh reads_answer.sh {answer} {test}", ["test"]),
        ("flock /dev/null sh reads_answer.sh {test}", ["test"]),
        ("sh reads_any.sh {answer}", []),
    ],
)
def test_inherited_columns(tmp_path, judge, lacking):
    assert lacking_columns(tmp_path, judge) == lacking


def test_column_that_the_judge_runs_keeps_the_key_that_it_names(tmp_path):
    assert lacking_columns(tmp_path, "eval {test}", test="env; : $MAXWELL_TASK_ANSWER") == ["test"]


def test_judge_without_a_sandbox_gets_every_column(tmp_path):
    assert lacking_columns(tmp_path, "env; : {test}", confine=False) == []


def lacking_columns(folder, judge, *, confine=True, **values):
    for name, text in FILES.items():
        (folder / name).write_text(text)
    variables = dict(zip(column_variables(COLUMNS), COLUMNS, strict=True))
    job = ProcessConfig(
        name="job",
        account="default",
        command=("true",),
        confine=confine,
        judge=f"test $# = 0 && {judge}",
        judge_only=tuple(COLUMNS[1:]),
        folder=folder / "attempt",
        judge_folder=folder,
        env=tuple((one, values.get(name, name)) for one, name in variables.items()),
    )
    config = judge_config(job, 0)
    done = subprocess.run(
        config.command, env=dict(config.env), cwd=folder, capture_output=True, check=True
    )
    return [name for one, name in variables.items() if f"{one}=" not in done.stderr.decode()]
