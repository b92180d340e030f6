"""Columns that are meant for the judge are judge-only by default."""

import shlex

import pytest

from maxwell.batch.functions.preparation import prepare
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


def judge_by_script(directory, text, judge="python check.py", **keys):
    """Submits a table to a judge whose script reads all of its columns."""
    names, *rows = (line.split(",") for line in text.split())
    (directory / "check.py").write_text("\n".join(f"MAXWELL_TASK_{n.upper()}" for n in names))
    process = {"command": ["agent", "{q}"], "judge": judge}
    tasks = TaskList(names, rows)
    with_hidden_keys(Submission(process=process, tasks=tasks, folder=str(directory), **keys))


@pytest.mark.parametrize(
    "text",
    [
        "q,answer a,1 b,",
        "q,answer a,1 b, c,",
        "q,capital a,Oslo b,",
        "q,answer,notes a,1, b,,hard",
        "q,answer,tolerance a,1,0 b,,0",
    ],
)
def test_empty_key_of_a_judges_script_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="task 2 has no value"):
        judge_by_script(tmp_path, text)
    judge_by_script(tmp_path, text, is_retry=True)


@pytest.mark.parametrize(
    "text",
    [
        "q,notes a,hard b,",
        "q,answer,tolerance a,1,0.1 b,2,",
        "q,answer,pattern a,1, b,,x+",
        "q,forbidden a,sorry b, c,",
    ],
)
def test_optional_column_of_a_judges_script_may_be_empty(tmp_path, text):
    judge_by_script(tmp_path, text)


def test_key_may_be_empty_if_the_judges_command_has_its_variable(tmp_path):
    judge_by_script(tmp_path, "q,answer a,1 b,", 'python check.py "$MAXWELL_TASK_ANSWER"')


@pytest.mark.parametrize("key", ["answer", "expected"])
def test_empty_key_of_a_judge_function_is_refused(tmp_path, key):
    (path := tmp_path / "t.csv").write_text(f"q,{key},solution\na,1,\nb,,\n")
    terms = {"tasks": path, "judge": lambda row, answer: row[key] in answer}
    with pytest.raises(ConfigError, match=f"task 2 has no value for '{key}'"):
        prepare(["echo", "{q}"], terms, pytest.fail)
    prepare(["echo", "{q}"], terms | {"judge": lambda row, text: row["q"] in text}, pytest.fail)
