"""A race's dollar limit and its bill include the model calls of its judges."""

import json
import shlex
import signal
import sys

import pytest

import maxwell
from support.conformance.deployment import cli, spawn, terminate
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.races import race
from support.conformance.steps import one_cent_call
from support.program import await_true

__all__ = ["race"]

CENT_MICROUSD = 10_000
PROGRAM = """
import json, os, sys, urllib.request
from pathlib import Path

url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
headers["Content-Type"] = "application/json"
for _ in range(int(sys.argv[1])):
    body = json.loads(Path("call.json").read_text())
    body["messages"][0]["content"] = body["messages"][0]["content"][:-16] + os.urandom(8).hex()
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
"""


def calls(count):
    """Returns a shell command that makes calls of a cent each, and fails if one is refused."""
    return shlex.join([sys.executable, "-IS", "calls.py", str(count)])


@pytest.fixture
def project(mode):
    files = {"calls.py": PROGRAM, "call.json": json.dumps(one_cent_call()[3])}
    return mode.prepare(Job(files=files))


@pytest.fixture
def judged(race, project):
    def run(command, judge, *options):
        arguments = ("--budget=1MJ", f"--judge={judge}", *options, "--", "sh", "-c", command)
        done, result = race(*arguments, cwd=project.directory, environ=project.environ)
        assert result["cost_microusd"] == invoiced(project), done.err
        return result

    return run


def invoiced(project):
    return project.invoice.total_microusd


@only("command", "node")
def test_trials_and_judges_share_the_limit(judged):
    result = judged(calls(9), f"{calls(9)}; echo loss=1", "--spend-max=0.08USD", "--trials=2")
    assert 0 < result["cost_microusd"] <= 8 * CENT_MICROUSD


@only("node")
def test_trial_that_spends_all_it_can_is_still_scored(judged):
    command, judge = f"echo loss=1 > score; {calls(99)}", f"{calls(1)} && cat score"
    result = judged(command, judge, "--spend-max=0.2USD")
    assert result["trials"][0]["value"] == 1
    assert result["cost_microusd"] <= 20 * CENT_MICROUSD


@only("node")
def test_judge_without_model_calls_leaves_the_limit_to_the_trial(judged):
    # The race sees each call, and raises the trial's limit, before the judge has run twice.
    await_judge = "rm -f judged; until [ -e judged ]; do :; done"
    step = f"{calls(1)} || exit; {await_judge}; {await_judge}"
    command = f"for n in 1 2 3 4 5 6 7; do {step}; done; echo loss=1 > score"
    result = judged(command, "touch judged; cat score || echo loss=9", "--spend-max=0.1USD")
    assert (result["trials"][0]["value"], result["cost_microusd"]) == (1, 7 * CENT_MICROUSD)


@only("node")
def test_judge_without_model_calls_needs_no_funds(judged):
    assert judged("true", "echo loss=1", "--spend-max=0USD")["trials"][0]["value"] == 1


@only("node")
def test_judge_that_was_refused_a_call_gives_no_score(judged):
    result = judged("true", f"{calls(9)} || echo loss=0", "--spend-max=0.02USD")
    assert result["winner"] is None


@only("node")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("has_trial_run", [False, True])
def test_bill_includes_an_interrupted_judge(mode, project, tmp_path, number, has_trial_run):
    hang = "touch hangs; sleep 9999"
    judge = f"{calls(1)}; [ -e ran ] || exit; {hang}" if has_trial_run else f"{calls(1)}; {hang}"
    judge = f"[ -e resumed ] && exec echo loss=1; {judge}"
    options = ("--budget=1MJ", r"--minimize=loss=(\S+)", f"--judge={judge}", "--resume")
    where = ("--node", mode.home.state, "--out", tmp_path / "out")
    arguments = ("race", *options, *where, "--", "sh", "-c", "touch ran")
    process = spawn(*arguments, cwd=project.directory, environ=project.environ)
    try:
        await_true("the judge hangs", (project.directory / "hangs").exists)
    finally:
        terminate(process, number)
    (project.directory / "resumed").touch()
    assert cli(*arguments, cwd=project.directory, environ=project.environ).code == 0
    result = maxwell.RaceResult.load(tmp_path / "out/race.json")
    assert result.cost_microusd == invoiced(project) > 0
