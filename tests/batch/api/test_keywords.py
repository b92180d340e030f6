"""The keywords of `run_batch`, `resume` and `retry` are the flags of the command line."""

import re
from datetime import timedelta
from pathlib import Path

import click
import numpy as np
import pytest

import maxwell
from maxwell.batch.api.keywords import keywords_of, read_command, read_keywords
from maxwell.cli.commands import resume, retry, run

ONLY_FLAGS = {"json", "verbose", "debug", "wait", "run", "node"}
"""They format a command's output, or select a node."""


@pytest.mark.parametrize(
    ("operation", "command"),
    [
        ("run_batch", run.command),
        ("resume", resume.command),
        ("retry", retry.command),
    ],
)
def test_every_flag_is_a_keyword_and_the_reverse(operation, command):
    expected = {}
    context = click.Context(command)
    context.params["tasks"] = "tasks.csv"
    for _, option in command.listed_options(context):
        if option in command.params and option.name not in ONLY_FLAGS:
            term = "deadline" if option.name == "duration" else option.name
            flag = next(flag for flag in option.opts if flag.startswith("--"))
            expected |= dict.fromkeys((flag[2:].replace("-", "_"), term), term)
    assert expected.pop("no_progress")
    expected["progress"] = "progress"
    assert {word: term for word, (term, _) in keywords_of(operation).items()} == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"timeout": timedelta(minutes=2)}, {"deadline": "120000 ms"}),
        ({"workdir": Path("a/{id}")}, {"cwd": "a/{id}"}),
        ({"judge_only": "answer, why"}, {"judge_only": ("answer", "why")}),
        ({"escalate": {"model": ["a", "b"]}}, {"escalate": "model=a,b"}),
        ({"env": {"SEED": 1}}, {"env": {"SEED": "1"}}),
        ({"parallel": np.int64(3), "repeat": None}, {"parallel": 3}),
        ({"judge": ["my check", "{answer}"]}, {"judge": "'my check' {answer}"}),
        ({"preload": False}, {"preload": False}),
    ],
)
def test_python_values_become_terms(given, expected):
    assert read_keywords("run_batch", given) == expected


def test_string_is_split_into_arguments():
    assert read_command("python 'my agent.py' {q}") == ["python", "my agent.py", "{q}"]


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ({"total_spend": "5USD"}, "MX1001", "did you mean 'total_spend_max'?"),
        ({"judge_onyl": ["a"]}, "MX1001", "did you mean 'judge_only'?"),
        ({"limit": 3}, "MX1001", "did you mean 'tasks_max'?"),
        ({"total_spend_max": 5}, "MX1005", 'write "5 USD"'),
        ({"timeout": "1s", "deadline": "2s"}, "MX1009", "are the same option"),
        ({"confine": "no"}, "MX1006", "confine: expected True or False"),
        ({"parallel": 0}, "MX1006", "parallel: expected at least 1"),
        ({"image": ""}, "MX1006", "expected an image name"),
        ({"env": ["A=1"]}, "MX1006", "env: expected a dict"),
        ({"escalate": {"m": ["a,b"]}}, "MX1006", "values without commas"),
        ({"restart": "always"}, "MX1009", "never let the batch end"),
        ({"tasks": None}, "MX1006", "tasks: expected a path"),
        ({"tasks": []}, "MX1006", "no tasks"),
        ({"command": "echo {task} | rev"}, "MX1006", "'|' needs a shell"),
        ({"command": "echo 'a"}, "MX1006", "no closing quotation"),
        ({"command": "agent.py"}, "MX1006", "needs an interpreter"),
        ({"command": []}, "MX1006", "the command is empty"),
    ],
)
def test_mistake_is_refused_before_anything_is_written(tmp_path, monkeypatch, options, code, text):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(maxwell.ConfigError, match=re.escape(text)) as raised:
        maxwell.run_batch(**{"command": ["echo", "{task}"], "tasks": ["a"], **options})
    assert raised.value.code == code
    assert not list(tmp_path.iterdir())
