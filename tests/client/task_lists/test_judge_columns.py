"""A node checks a judge's columns, and finds the files to hide, before it starts a job."""

import asyncio
import subprocess

import pytest

from maxwell.errors import ConfigError
from maxwell.node.http.validation import read_submission
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList
from maxwell.runtimes.command.judge_only import hidden_paths

TASKS = TaskList(["ID", "hint", "Answer"], [["a", "b", "11"]])


@pytest.fixture
def submit(tmp_path):
    def parse(tasks=TASKS, **keys):
        process = {"command": ["agent", "{hint}"], "judge": "grep {answer}", **keys}
        body = Submission(process=process, tasks=tasks, folder=str(tmp_path))
        return asyncio.run(read_submission(body, None))

    return parse


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"judge_only": ["anwser"]}, "'anwser' is not a column"),
        ({"command": ["agent", "{Answer}"]}, "the command names"),
        ({"env": {"A": "x{Answer}"}}, "a variable names"),
        ({"folder": "{ID}/{Answer}"}, "the working directory names"),
        ({"stdin": __file__, "judge_only_files": [__file__]}, "as input"),
        ({"judge_only_files": ["tasks.csv"]}, "expected an absolute path"),
        ({"tasks": None}, "requires tasks"),
    ],
)
def test_column_that_cannot_be_hidden_is_refused(submit, keys, message):
    with pytest.raises(ConfigError, match=message):
        submit(**{"judge_only": ["answer"], **keys})


def test_command_may_look_for_a_hidden_variable(submit):
    command = ["printenv", "MAXWELL_TASK_ANSWER"]
    (warning,) = submit(command=command, judge_only=["answer"]).warnings
    assert "MAXWELL_TASK_ANSWER is not set" in warning


@pytest.mark.parametrize(
    "judge",
    [
        "grep -qx {anwser}",
        'grep -qF "{expected}"',
        "test \"$(cat)\" = '{id}|{expected}'",
        "check {id} --want={expected}",
        'test "$(cat)" = "{anwser}"',
        "grep -q '^{anwser}$'",
        "awk -v a={anwser} '{print}'",
        'grep -q "$MAXWELL_TASK_ANWSER"',
    ],
)
def test_judge_that_names_no_column_is_refused(submit, judge):
    with pytest.raises(ConfigError, match=r"^judge: .*(not a column|do not set)"):
        submit(judge=judge)


@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_advised_spelling_gives_literal_braces(submit, quote):
    with pytest.raises(ConfigError) as refusal:
        submit(judge=f"printf %s {quote}{{answers}}{quote}")
    spelling = refusal.value.hint.removesuffix(")").split()[-1]
    judge = f"printf %s {quote}{spelling}{quote}"
    assert submit(judge=judge, judge_only=["Answer"]).warnings == ()
    assert subprocess.check_output(["sh", "-c", judge]) == b"{answers}"


@pytest.mark.parametrize(
    "judge",
    [
        "awk '{print}'",
        'awk "{ print }" | awk {exit}',
        "jq -e '{answers}'",
        "grep -q flag{secret} {id}",
        "find . -exec test -s {} + && { true; }",
        "xargs -I{x} test {x} = ${other}",
        "git rev-parse HEAD^{tree} @{u} # {note}",
        r"grep -P '\p{L}{3}' \{literal\} {attempt}",
        """python3 -c "x = input(); assert f'{x}' == '{id}'" """,
    ],
)
def test_braces_of_other_languages_are_accepted(submit, judge):
    assert submit(judge=judge, judge_only=["Answer"]).warnings == ()


def test_runs_are_hidden_however_deep_or_new_they_are(submit, tmp_path, monkeypatch):
    def make(name, content='{"schema":"maxwell.batch/1"}'):
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
        (tmp_path / name / "batch.json").write_text(content)
        (tmp_path / name / "results.csv").touch()

    monkeypatch.setattr("maxwell.runtimes.command.confine.batch_runs.DIRECTORIES_MAX", 4)
    make("a/b/c/deep")
    make("unrelated", "{}")
    (job,) = submit(judge_only=["answer"], confine=True, folder=str(tmp_path)).processes
    make("new")
    make(".")
    expected = ("a/b/c/deep", "new", "results.csv")
    assert hidden_paths(job) == tuple(str(tmp_path / name) for name in expected)
