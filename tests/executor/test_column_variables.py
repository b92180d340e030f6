"""A judge's programs keep each variable that they may read."""

import subprocess

import pytest

from maxwell.config.schema import ProcessConfig
from maxwell.config.tasks import column_variables
from maxwell.executor.judge import judge_config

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
        ("sh reads_any.sh {answer}", []),
    ],
)
def test_inherited_columns(tmp_path, judge, lacking):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    variables = dict(zip(column_variables(COLUMNS), COLUMNS, strict=True))
    job = ProcessConfig(
        name="job",
        account="default",
        command=("true",),
        judge=f"test $# = 0 && {judge}",
        judge_only=tuple(COLUMNS[1:]),
        folder=tmp_path,
        judge_folder=tmp_path,
        env=tuple(variables.items()),
    )
    config = judge_config(job, 0)
    done = subprocess.run(
        config.command, env=dict(config.env), cwd=tmp_path, capture_output=True, check=True
    )
    printed = done.stderr.decode()
    assert [name for one, name in variables.items() if f"{one}=" not in printed] == lacking
