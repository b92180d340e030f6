"""A node runs a task list within its total, stops a batch that cannot succeed, and retries it."""

import json
import signal
import sys

import pytest
from msgspec.structs import replace

from conformance.deployment import deploy
from conformance.steps import one_cent_call
from maxwell import connect_sync
from maxwell.client import requests
from maxwell.errors import ConfigError, NodeError
from maxwell.records.task_results import TaskList
from support.provider import serving

AGENT = """
import os, sys, urllib.request

for _ in range(2):
    urllib.request.urlopen(urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions", sys.argv[1].encode(),
        dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
    )).read()
print(os.environ["MAXWELL_TASK_N"], file=open("done", "a"))
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("tasks")) as deployment:
        yield deployment.home


@pytest.fixture
def provider():
    with serving() as server:
        yield server


def numbers(count):
    return TaskList(["n"], [[str(n)] for n in range(count)])


def agent(**behavior):
    return [sys.executable, "-IS", "-c", AGENT, json.dumps(one_cent_call(**behavior)[-1])]


def retry(node, name, env=None, **keys):
    work = node.ask(requests.retry_submission(name))
    process = work.process | keys | {"env": work.process.get("env", {}) | (env or {})}
    return node.send(replace(work, process=process))[0]


def outcomes(batch):
    return [task.result.outcome for task in batch.tasks()]


def test_values_stay_single_arguments(daemon, tmp_path):
    values = ["a b; $(false)", "{dir}", "line\nbreak=1"]
    tasks = TaskList(["text", "dir"], [[value, f"d{n}"] for n, value in enumerate(values)])
    script = 'printf "%s|%s|%s|%s" $# "$1" "$V" "$MAXWELL_TASK_TEXT" > out'
    env = {"V": "<{text}>", "PATH": "/usr/bin:/bin"}
    with connect_sync(daemon.state) as node:
        command = ["sh", "-c", script, "sh", "{text}"]
        batch = node.submit(command, tasks=tasks, cwd=tmp_path / "{dir}", env=env)
        assert batch.wait().exit_code == 0
        assert [task.values["text"] for task in batch.tasks()] == values
    for n, value in enumerate(values):
        assert (tmp_path / f"d{n}/out").read_text() == f"1|{value}|<{value}>|{value}"


@pytest.mark.parametrize("value", ["..", "a/../..", "/etc", "", "."])
def test_value_cannot_leave_the_working_directory(daemon, tmp_path, value):
    tasks = TaskList(["dir"], [["fine"], [value]])
    with connect_sync(daemon.state) as node, pytest.raises(ConfigError, match="row 2"):
        node.submit(["true"], tasks=tasks, cwd=tmp_path / "{dir}")


def test_link_cannot_lead_out_of_the_working_directory(daemon, tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/out").symlink_to(tmp_path)
    with connect_sync(daemon.state) as node:
        tasks = TaskList(["dir"], [["out"], ["in"]])
        batch = node.submit(["true"], tasks=tasks, cwd=tmp_path / "work/{dir}")
        batch.wait()
        assert [task.result.cause for task in batch.tasks()] == ["start_failed", ""]


def test_total_holds_across_a_crash_and_a_retry(daemon, provider, tmp_path):
    env = provider.environ("openai")
    with connect_sync(daemon.state) as node:
        terms = {"tasks": numbers(12), "total_spend_max": "0.13USD", "cwd": tmp_path, "env": env}
        batch = node.submit(agent(), name="halves", parallel=2, **terms)
        status = batch.wait()
        assert (status.outcome, status.cause) == ("bankrupt", "spend_max")
        assert outcomes(batch) == ["succeeded"] * 6 + ["cancelled"] * 6
        assert provider.invoice.total_microusd == 120_000
    daemon.restart(signal.SIGKILL)
    with connect_sync(daemon.state) as node:
        assert env["OPENAI_API_KEY"] not in str(node.ask(requests.retry_submission("halves")))
        with pytest.raises(ConfigError, match=r"has spent 0\.12"):
            retry(node, "halves", env)
        batch = retry(node, "halves", env, total_spend_max="1USD")
        status = batch.wait()
        assert (status.exit_code, status.batch.earlier_successes) == (0, 6)
        assert sum(task.result.cost_microusd for task in batch.tasks()) == 240_000
        with pytest.raises(ConfigError, match="every task"):
            retry(node, "halves", env)
    assert provider.invoice.total_microusd == 240_000
    assert sorted(map(int, (tmp_path / "done").read_text().split())) == list(range(12))


@pytest.mark.parametrize(("status", "cause"), [(401, "provider_key"), (402, "provider_credit")])
def test_provider_that_refuses_every_job_cancels_the_queue(
    daemon, provider, tmp_path, status, cause
):
    with connect_sync(daemon.state) as node:
        terms = {"tasks": numbers(50), "cwd": tmp_path, "env": provider.environ("openai")}
        ended = node.submit(agent(status=status), parallel=1, spend_max="1USD", **terms).wait()
    assert (ended.cause, ended.batch.failed, ended.batch.cancelled) == (cause, 1, 49)


def test_retry_runs_only_failed_and_cancelled_tasks(daemon, tmp_path):
    script = "echo $0 >> ran; [ -e fixed ] || [ $0 = 0 ] || [ $0 = 2 ]"
    with connect_sync(daemon.state) as node:
        terms = {"tasks": numbers(6), "parallel": 1, "failures_max": 2, "cwd": tmp_path}
        batch = node.submit(["sh", "-c", script, "{n}"], **terms)
        status = batch.wait()
        assert (status.cause, status.batch.failures) == ("failures_max", {"exit code 1": 3})
        (tmp_path / "fixed").touch()
        assert retry(node, batch.name).wait().exit_code == 0
        assert [task.result.attempts for task in batch.tasks()] == [1, 2, 1, 2, 2, 1]
    assert "".join((tmp_path / "ran").read_text().split()) == "01234" + "1345"


def test_running_batch_cannot_be_retried(daemon):
    with connect_sync(daemon.state) as node:
        batch = node.submit(["sleep", "600"], tasks=numbers(2), parallel=1)
        with pytest.raises(NodeError, match="still running"):
            retry(node, batch.name)
        batch.kill()
