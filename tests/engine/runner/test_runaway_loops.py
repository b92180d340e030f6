"""With default options, a runaway loop is refused, and ends a command that has no other work."""

import csv
import os
import sys
from pathlib import Path

import pytest

import maxwell
from support.program import HANG_S
from support.scripted.constant_usage import ConstantUsage

pytestmark = pytest.mark.slow

STEPS = 20
AGENT = f"""
import json, os, sys, urllib.error, urllib.request
def ask(messages):
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        data=json.dumps(dict(model="gpt-4o-mini", max_tokens=500, messages=messages)).encode(),
        headers=dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
    )
    return json.load(urllib.request.urlopen(request))["choices"][0]["message"]
for number, word in enumerate(sys.argv[1:]):
    if word == "fail":
        sys.exit(75)
    messages = [dict(role="user", content=f"Sample {{number}}")]
    try:
        for _ in range({STEPS} if word == "loop" else 2):
            messages += [ask(messages), dict(role="user", content="Try again.")]
        print("answered")
    except urllib.error.HTTPError as error:
        print(error.code, error.headers["x-should-retry"])
"""
REFUSED = "400 false"


@pytest.fixture
def environ():
    with ConstantUsage() as provider:
        yield {"PATH": os.environ["PATH"], **provider.environ}


def run(environ, *samples, **options):
    command = [sys.executable, "-c", AGENT, *samples]
    return maxwell.run(command, env=environ, text=True, duration=f"{HANG_S}s", **options)


@pytest.mark.parametrize(
    ("samples", "lines", "cause"),
    [
        ("loop", [REFUSED], "loop"),
        ("loop fail", [REFUSED], "loop"),
        ("work loop fail", ["answered", REFUSED], "loop"),
        ("loop work", [REFUSED, "answered"], "exited"),
        ("work loop", ["answered", REFUSED], "exited"),
        ("loop loop work", [REFUSED, REFUSED, "answered"], "exited"),
    ],
)
def test_loop_ends_only_a_command_without_other_work(environ, samples, lines, cause):
    done = run(environ, *samples.split(), capture_output=True)
    assert done.stdout.splitlines() == lines
    assert (done.bill.cause, done.returncode) == (cause, 120 if cause == "loop" else 0)


@pytest.mark.parametrize(
    ("streams", "on_loop", "cause"),
    [
        (("stdin", "stdout"), None, "exited"),
        (("stdin", "stdout"), "refuse", "loop"),
        (("stdin",), None, "loop"),
        (("stdout",), None, "loop"),
    ],
)
def test_loop_is_left_to_a_person_at_the_terminal(environ, streams, on_loop, cause):
    with open(os.devnull, "r+b") as null:
        screen, terminal = os.openpty()
        try:
            options = {"stdin": null, "stdout": null} | dict.fromkeys(streams, terminal)
            assert run(environ, "loop", on_loop=on_loop, **options).bill.cause == cause
        finally:
            os.close(screen)
            os.close(terminal)


def test_stopped_task_is_unsolved_with_that_cause(environ, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    Path("agent.py").write_text(AGENT)
    tasks = [{"id": "a", "first": "loop", "then": "fail"}, {"id": "b", "first": "x", "then": "y"}]
    command = [sys.executable, "agent.py", "{first}", "{then}"]
    batch = maxwell.run_batch(command, tasks=tasks, judge="grep -q answered", out="out")
    with open("out/results.csv", encoding="utf-8-sig") as file:
        saved = list(csv.DictReader(file))
    for stopped, solved in (saved, batch.rows()):
        assert (stopped["score"], stopped["cause"]) == ("unsolved", "loop")
        assert solved["score"] == "solved"
