"""What a function takes along into its jobs, and what it must not."""

import functools
import json
import os
import pickle
import sys
import threading

import pytest

from maxwell.batch.functions.own_modules import own_modules
from maxwell.batch.functions.preparation import prepare
from maxwell.errors import ConfigError
from maxwell.records.function_command import function_of

KEY = "sk-fake-0123456789"
ADDRESS = "http://127.0.0.1:1"
"""No test sends anything."""


def prepared(command, **terms):
    return prepare(command, {"tasks": [{"n": 1, "key": 2}], **terms}, pytest.fail)


def script(text, **variables):
    """Returns the function `ask` of a script or notebook."""
    scope = {"__name__": "__main__", **variables}
    exec(text, scope)
    return scope["ask"]


def refusal(command, **terms):
    with pytest.raises(ConfigError) as raised:
        prepared(command, **terms)
    return f"{raised.value.message}; {raised.value.hint}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "client",
    [
        "import openai; client = openai.OpenAI(api_key='x', base_url=ADDRESS)",
        "import openai; client = openai.AsyncOpenAI(api_key='x', base_url=ADDRESS).chat",
        "import anthropic; client = [anthropic.Anthropic(api_key='x', base_url=ADDRESS)]",
        "from google import genai; client = genai.Client(api_key='x')",
        "import httpx; client = httpx.AsyncClient()",
        "import requests; client = requests.Session()",
    ],
)
def test_client_in_a_global_is_refused(client):
    ask = script(f"{client}\ndef helper(): client\ndef ask(row): helper()", ADDRESS=ADDRESS)
    text = refusal(ask)
    assert "command: the function ask holds a client" in text
    assert "create the client inside the function" in text


def test_client_in_a_closure_or_an_argument_is_refused():
    import http.client

    connection = http.client.HTTPConnection("127.0.0.1", 1)
    assert "judge: the function lambda holds a client (http.HTTPConnection in the variable " in (
        refusal(["true"], judge=lambda row, answer: connection)
    )
    assert "holds a client" in refusal(functools.partial(lambda one, row: 0, connection))


@pytest.mark.parametrize("variable", ["OPENAI_API_KEY", "ANTHROPIC_AUTH_TOKEN", "GEMINI_API_KEY"])
def test_routed_key_is_refused_without_being_shown(variable, monkeypatch):
    ask = script("def ask(row): return headers", headers={"Authorization": f"Bearer {KEY}"})
    prepared(ask)
    texts = [refusal(ask, env={variable: KEY})]
    monkeypatch.setenv(variable, KEY)
    texts.append(refusal(ask))
    for text in texts:
        assert f"holds the value of {variable}" in text
        assert "inside the function" in text
        assert KEY not in text


def test_key_in_a_module_is_refused(tmp_path, monkeypatch):
    (tmp_path / "keyed.py").write_text(f"KEY = {KEY!r}")
    monkeypatch.syspath_prepend(tmp_path)
    text = refusal(script("def ask(row): import keyed"), env={"OPENAI_API_KEY": KEY})
    assert str(tmp_path / "keyed.py") in text


def test_environment_and_caches_are_the_jobs_own(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    ask = script(
        "from os import environ\nimport functools\n"
        "@functools.cache\ndef key(depth): return key(0) if depth else environ['OPENAI_API_KEY']\n"
        "def ask(row): return key(1)"
    )
    assert ask({}) == KEY
    (package,) = prepared(ask).packages
    os.environ["OPENAI_API_KEY"] = "the job's"
    assert pickle.loads(package.files["function.pickle"])({}) == "the job's"


@pytest.mark.parametrize(
    ("command", "terms", "text"),
    [
        (lambda: 0, {}, "cannot be called with the row:"),
        (["true"], {"judge": lambda answer: 0}, "cannot be called with the row and the answer"),
        (["true"], {"judge": script("def ask(row, answer): assert answer")}, "returns nothing"),
        (script("def ask(row): next(ids)", ids=iter([1])), {}, "holds an iterator"),
        (lambda row: (yield), {}, "not yield it"),
        (script("def ask(row): lock", lock=threading.Lock()), {}, "in the variable `lock`"),
        (lambda row: 0, {"vm": True}, "vm: cannot be used with a function"),
        (["true"], {"judge": max, "image": "debian"}, "image: cannot be used with a function"),
        (["true"], {"judge": max, "grade": "(.)"}, "return a pair"),
        (lambda row: 0, {"tasks": ["a\0"]}, "NUL"),
        (lambda row: 0, {"tasks": ["a" * 200_000]}, "a value exceeds 120 KiB"),
    ],
)
def test_function_that_no_job_could_call_is_refused(command, terms, text):
    assert text in refusal(command, **terms)


def test_command_has_nothing_of_its_judge():
    expected = "only the judge knows this"
    job = prepared(lambda row: 0, judge=lambda row, answer: expected, judge_only=["key"])
    command, judge = job.packages
    assert function_of(job.command).sha256 == command.sha256
    assert function_of(job.terms["judge"]).sha256 == judge.sha256
    assert function_of(f"{job.terms['judge']} || true") is None
    assert expected.encode() in judge.files["function.pickle"]
    assert expected.encode() not in b"".join(command.files.values())
    assert "key" not in [
        one["name"] for one in json.loads(command.files["settings.json"])["columns"]
    ]


def test_own_modules_are_found_without_being_imported(tmp_path, monkeypatch):
    files = {
        "own_top.py": "import json, pytest, missing\ndef f():\n    from own_kit.a import g",
        "own_kit/__init__.py": "",
        "own_kit/a.py": "from . import b",
        "own_kit/b.py": "import own_top; raise SystemExit",
        "own_kit/unused.py": "",
    }
    (tmp_path / "own_kit").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    assert list(own_modules(["own_top"])[0]) == ["own_kit", "own_kit.a", "own_kit.b", "own_top"]
    assert "own_kit" not in sys.modules


def test_digest_covers_the_source_of_a_module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    digests = []
    for text in ("A = 1", "A = 1", "A = 2"):
        (tmp_path / "own_rules.py").write_text(text)
        digests.append(prepared(script("def ask(row): import own_rules")).packages[0].sha256)
    assert digests[0] == digests[1] != digests[2]
