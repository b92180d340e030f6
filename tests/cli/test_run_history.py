"""`history.json`: the settings of each run of a batch, without secrets or the list's values."""

import hashlib
import json
import shlex

import pytest

from maxwell.batch.runs.history import describe_run
from maxwell.config.redaction import Redactor
from maxwell.records.api.models import Submission
from maxwell.version import __version__
from support.program import maxwell

SECRET = "Zq81hunter2xxYY0099"


@pytest.mark.parametrize(
    "line",
    [
        "agent --api-key % --verbose",
        "agent --password '% and more'",
        "agent --hf_token=%",
        "agent --set llm.apiKey=%",
        "env GRADER_SECRET=% grade",
        "curl -H 'Authorization: Bearer %' -H 'x-api-key: %'",
        "curl -H 'Authorization: Basic %' -u ann:%",
        "curl 'https://ann:%@example.test/v1?a=1&key=%&b=2'",
        """agent '{"api_key": "%", "n": 1}'""",
        r'agent "{\"token\":\"%\"}"',
        """python -c 'Client(api_key = "%")'""",
        "agent 'Server=x;AccountKey=%;'",
        "agent sk-ant-% ghp_% AIza%",
        "agent '-----BEGIN RSA PRIVATE KEY-----\n%\n-----END RSA PRIVATE KEY-----'",
    ],
)
def test_secret_is_hidden_by_its_label_or_form(line):
    line = line.replace("%", SECRET)
    for shown in (Redactor([]).text(line), " ".join(Redactor([]).words(shlex.split(line)))):
        assert SECRET not in shown
        assert "and more" not in shown
        assert shown.split()[0] == line.split()[0]


@pytest.mark.parametrize(
    "line",
    [
        "python -u agent.py --max-tokens 100 --model {model} task-description.md",
        'grade --api-key "$GRADER_KEY" --key {answer} --no-auth --fast',
        'test "$(cat)" = "$MAXWELL_TASK_KEY" && curl https://example.test/a@b',
    ],
)
def test_ordinary_command_is_unchanged(line):
    redactor = Redactor([("OLLAMA_API_KEY", "agent"), ("ANSWER_KEY", "{answer}")])
    assert redactor.text(line) == line
    assert redactor.words(shlex.split(line)) == shlex.split(line)


def test_value_of_a_secret_variable_is_hidden_in_every_option(monkeypatch):
    monkeypatch.setenv("SHELL_TOKEN", "from-the-shell")
    process = {
        "module": "agent.wasm",
        "args": [SECRET],
        "judge": "grade from-the-shell",
        "escalate": f"route=free,{SECRET}",
        "folder": f"/srv/{SECRET}",
        "env": {"MY_KEY": SECRET},
    }
    run = describe_run(Submission(process=process))
    assert (run["command"], run["judge"]) == (["agent.wasm", "***"], "grade ***")
    assert (run["steps"], run["options"]) == ("route=free,***", {"folder": "/srv/***"})


@pytest.mark.slow
def test_each_run_is_recorded_and_an_altered_record_has_no_effect(tmp_path):
    (tmp_path / "tasks.csv").write_text("id,word\na,äpfel\nb,quince\n")
    history = tmp_path / "out/history.json"
    first = (
        "run --tasks tasks.csv --name e --out out --tasks-max 1 --timeout 1h --escalate model=s,l "
        f"--judge 'TOKEN={SECRET} true' -- echo {{word}} {{model}} --key {SECRET}"
    )
    assert maxwell(*shlex.split(first), cwd=tmp_path).code == 0
    history.write_text(history.read_text().replace("echo", "false"))
    assert maxwell("resume", "e", "--run=out", "--timeout=2h", cwd=tmp_path).code == 0

    runs = json.loads(history.read_text())["runs"]
    assert [(run["action"], run["limits"]) for run in runs] == [
        ("run", {"deadline": "1h", "tasks_max": 1}),
        ("resume", {"deadline": "2h"}),
    ]
    lines = b'["id", "word"]\n["a", "\\u00e4pfel"]\n["b", "quince"]\n'
    for run in runs:
        assert run["command"] == ["echo", "{word}", "{model}", "--key", "***"]
        assert (run["judge"], run["steps"]) == ("TOKEN=*** true", "model=s,l")
        assert run["version"] == __version__
        assert run["tasks"] == {"count": 2, "sha256": hashlib.sha256(lines).hexdigest()}
    assert "quince" not in history.read_text()


@pytest.mark.slow
def test_refused_run_is_not_recorded(tmp_path):
    (tmp_path / "tasks.txt").write_text("a\n")
    words = ["run", "--tasks=tasks.txt", "--name=e", "--out=out", "--", "false"]
    assert maxwell(*words, cwd=tmp_path).code == 1
    assert maxwell("retry", "e", "--run=out", "--task=unknown", cwd=tmp_path).code > 1
    assert maxwell("retry", "e", "--run=out", cwd=tmp_path).code == 1
    runs = json.loads((tmp_path / "out/history.json").read_text())["runs"]
    assert [run["action"] for run in runs] == ["run", "retry"]
