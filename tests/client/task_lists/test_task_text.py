"""Placeholders without a column and values that would be misread are refused at submission."""

import shlex
import subprocess

import pytest

from maxwell.batch.submission import read_tasks
from maxwell.batch.task_matching import added_rows
from maxwell.client.task_lists.reader import read_task_list
from maxwell.config.shell_quoting import filled_command
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList

COLUMNS = ["id", "prompt", "answer"]


def by_client(words, tasks, **keys):
    read_task_list(words, {"tasks": tasks, **keys}, pytest.fail, keys.get("env", ()))


def by_node(words, tasks, **keys):
    return read_tasks(Submission(process={"command": words, **keys}, tasks=tasks))[1]


@pytest.fixture(params=[by_client, by_node])
def submit(request):
    def check(command, prompt="p", answer="4", **keys):
        tasks = TaskList(COLUMNS, [["a", "p", "4"], ["b", prompt, answer]])
        request.param(shlex.split(command), tasks, **keys)

    return check


@pytest.mark.parametrize(
    "command",
    [
        "agent {id} {promt}",
        "agent {id} {question}",
        "agent {id} --ask={question}",
        "agent {id} 'Answer this: {question}'",
        "agent {id} 'Q{promt}'",
        "echo '{id}|{question}'",
        "agent {}",
        """sh -c 'agent {id} "{question}"'""",
        """sh -c "echo '{id}|{question}'" """,
        "env A=b bash -ec 'agent {id} $MAXWELL_TASK_PROMT {promt}'",
        """python -c 'print("{id}", "{question}")'""",
        "awk -v a={promt} '{print}' {id}",
    ],
)
def test_placeholder_without_a_column_is_refused(submit, command):
    with pytest.raises(ConfigError, match="is not a column"):
        submit(command)


@pytest.mark.parametrize("value", ["{promt}", "{question}", "{id}: {question}"])
def test_variable_with_such_a_placeholder_is_refused(submit, value):
    with pytest.raises(ConfigError, match=r"env: Q: .* is not a column"):
        submit("agent {id}", env={"Q": value})


@pytest.mark.parametrize(
    "arguments",
    [
        """'{"a": {"b": 1}}' --options {}""",
        r"'Put it in \boxed{result}, as flag{x}' 'a{2,3}' '\p{L}' '${HOME}'",
        "'Hello {{name}}, {{ name }}' '{your reply here}' -w %{http_code}",
        """python -c 'import sys; print(f"{sys} {len}", {1}, {str})'""",
        """node -e 'const {readFile} = fs; log(`${a}`)'""",
        """sh -c 'awk "{print}" | jq ".[] | {name}"; { true; } # {note}'""",
        "xargs -I{x} echo {x}",
    ],
)
def test_braces_of_other_languages_are_accepted(submit, arguments):
    submit(f"agent {{prompt}} {arguments}", env={"LOG_FORMAT": "{level} {message}"})


@pytest.mark.parametrize("script", ["{id} $MAXWELL_TASK_QUESTION", "{prompt} $MAXWELL_TASK_ANWSER"])
def test_variable_without_a_column_is_refused(script):
    with pytest.raises(ConfigError, match="the tasks do not set"):
        by_client(["sh", "-c", f"agent {script}"], TaskList(COLUMNS, [["a", "p", "4"]]))


def test_advised_spelling_gives_literal_braces():
    tasks = TaskList(COLUMNS, [["a", "p", "4"]])
    with pytest.raises(ConfigError) as refusal:
        by_node(["echo", "{id}", "{name}"], tasks)
    assert r"\{name\} inside sh -c" in refusal.value.hint
    words = ["sh", "-c", r"echo {id} \{name\}"]
    command = filled_command(by_node(words, tasks), words, tasks.rows[0])
    assert subprocess.check_output(command, env={"MAXWELL_TASK_ID": "a"}) == b"a {name}\n"


def test_value_that_would_run_as_code_is_refused_with_its_task(submit):
    command = """python -c 'print("{prompt}")'"""
    submit(command, prompt="What's 2+2?")
    with pytest.raises(ConfigError, match=r"would not stay text \(task 2\)"):
        submit(command, prompt='Say "hi"')


@pytest.mark.parametrize(
    ("judge", "answer"),
    [
        ("grep -q {answer}", ""),
        ("grep -qxF -- {Answer}", " "),
        ("tail -1 | grep -qF {answer}", "4\n"),
        ('grep -q "$MAXWELL_TASK_ANSWER"', ""),
        ("check {id} {prompt} {answer}", ""),
    ],
)
def test_empty_key_is_refused(submit, judge, answer):
    with pytest.raises(ConfigError, match=r"judge: task 2 has .* 'answer'"):
        submit("agent {prompt}", answer=answer, judge=judge)


def test_empty_value_is_accepted_through_its_variable_or_beside_a_key(submit):
    submit("agent {prompt}", answer="", judge='test "$(cat)" = "$MAXWELL_TASK_ANSWER"')
    submit("agent {id}", prompt="", judge="check {prompt} {answer}")


def test_key_of_several_lines_is_refused_as_a_pattern_of_grep(submit):
    with pytest.raises(ConfigError, match="task 2 has several lines in 'answer'"):
        submit("agent {prompt}", answer="3\n5", judge="grep -qxF -- {answer}")


@pytest.mark.parametrize(
    "judge",
    [
        'test "$(cat)" = {answer}',
        'grep -qxF -- "$MAXWELL_TASK_ANSWER"',
        'grep -qxF -- "$(echo {answer} | tail -n 1)"',
        'test "$(grep -v DEBUG)" = {answer}',
    ],
)
def test_key_of_several_lines_suits_other_judges(submit, judge):
    submit("agent {prompt}", answer="3\n5", judge=judge)


def test_list_with_a_null_matches_the_batch_of_an_earlier_release():
    stored, given = (TaskList(["id", "hint"], [["a", hint]]) for hint in ("null", ""))
    assert added_rows("b", stored, given, is_exact=False) == []
