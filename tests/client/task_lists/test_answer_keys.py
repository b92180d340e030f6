"""Columns that are meant for the judge are judge-only by default."""

import shlex

import pytest

from maxwell.client.task_lists.answer_keys import with_hidden_keys
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList

HUMAN_EVAL = ["task_id", "prompt", "entry_point", "canonical_solution", "test"]
FILES = {
    "agent.py": 'import os\nprint(os.environ["MAXWELL_TASK_PROMPT"])',
    "check.py": "import checks",
    "checks.py": 'import os\n[os.environ[f"MAXWELL_TASK_{n}"] for n in ("PROMPT", "TEST")]',
    "check.sh": 'echo "$MAXWELL_TASK_TEST" "$MAXWELL_TASK_ENTRY_POINT" "$MAXWELL_TASK_PROMPT"',
}


@pytest.fixture
def hidden(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)

    def columns(command, judge, names=HUMAN_EVAL, *, is_retry=False, vary=None, **keys):
        tasks = TaskList(names, [["x"] * len(names)], vary=vary or {})
        process = {"command": shlex.split(command), "judge": judge, **keys}
        body = Submission(process=process, tasks=tasks, folder=str(tmp_path), is_retry=is_retry)
        once = with_hidden_keys(body)
        assert with_hidden_keys(once) == once
        return once.process.get("judge_only", [])

    return columns


@pytest.mark.parametrize("key", ["{expected}", "{EXPECTED}", '"$MAXWELL_TASK_EXPECTED"'])
def test_column_that_only_the_judge_names_is_hidden(hidden, key):
    names = ["ID", "hint", "Expected", "level", "model"]
    judge = f"check {{id}} {{hint}} {{model}} {key}"
    assert hidden("agent {hint}", judge, names, vary={"model": ["x"]}) == ["Expected"]


@pytest.mark.parametrize("command", ["agent {prompt}", "python agent.py"])
def test_columns_that_the_judges_script_reads_are_hidden(hidden, command):
    assert hidden(command, "python check.py {task_id}") == ["canonical_solution", "test"]
    assert hidden(command, "sh check.sh") == ["entry_point", "canonical_solution", "test"]


def test_program_that_may_read_any_variable_keeps_those_of_the_judges_script(hidden):
    assert hidden("installed-agent", "sh check.sh") == ["canonical_solution"]


def test_column_that_the_job_names_or_reveals_is_not_hidden(hidden):
    names = ["question", "answer", "solution"]
    assert hidden("agent {question}", "check", names, reveal=["Answer"]) == ["solution"]
    assert hidden("agent {answer}", "check {answer}", names, env={"A": "{solution}"}) == []
    assert hidden("agent", "check", names, judge_only=["question"]) == names


def test_stored_batch_and_one_without_a_judge_keep_their_columns(hidden):
    assert hidden("agent {prompt}", "check {test}", is_retry=True) == []
    assert hidden("agent {prompt}", "") == []


def test_column_that_the_judge_names_and_the_agent_reads_needs_a_choice(hidden):
    with pytest.raises(ConfigError, match="the job's code reads too"):
        hidden("python agent.py", "rate {prompt}")
    assert "prompt" not in hidden("python agent.py", "rate {prompt}", reveal=["prompt"])
    assert "prompt" in hidden("python agent.py", "rate {prompt}", judge_only=["prompt"])


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"reveal": ["tests"]}, "not a column"),
        ({"reveal": ["test"], "judge_only": ["Test"]}, "also"),
    ],
)
def test_column_that_cannot_be_revealed_is_refused(hidden, keys, message):
    with pytest.raises(ConfigError, match=message):
        hidden("agent {prompt}", "check", **keys)
