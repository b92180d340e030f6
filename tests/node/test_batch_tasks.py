"""A node runs a task list within its total, stops a batch that cannot succeed, and retries it."""

import json
import signal
import sys

import pytest

from maxwell import connect_sync
from maxwell.batch.submission import retry_submission
from maxwell.client import requests
from maxwell.errors import ConfigError, NodeError
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import NewGrant, Submission
from maxwell.records.task_results import TaskList
from support.conformance.deployment import deploy
from support.conformance.steps import chat, one_cent_call, prompt
from support.node.task_agent import AGENT, agent, numbers, retry
from support.program import await_true
from support.provider import serving

TOLERANT_AGENT = """
import contextlib, os, sys, urllib.request

is_first = not os.path.exists("restarted")
open("restarted", "w")
for body in sys.argv[1 if is_first else 2].splitlines():
    with contextlib.suppress(OSError):
        urllib.request.urlopen(urllib.request.Request(
            os.environ["OPENAI_BASE_URL"] + "/chat/completions", body.encode(),
            dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
        )).read()
sys.exit(is_first and bool(sys.argv[2]))
"""
OVERLAPPING_AGENT = """
import contextlib, os, sys, threading, urllib.request

def call(body):
    with contextlib.suppress(OSError):
        urllib.request.urlopen(urllib.request.Request(
            os.environ["OPENAI_BASE_URL"] + "/chat/completions", body.encode(),
            dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
        )).read()

threading.Thread(target=call, args=[sys.argv[1]]).start()
while not os.path.exists("held"):
    threading.Event().wait(0.01)
call(sys.argv[2])
open("refused", "w")
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("tasks")) as deployment:
        yield deployment.home


@pytest.fixture
def provider():
    with serving() as server:
        yield server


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


@pytest.mark.slow
@pytest.mark.tier("ci")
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
        assert batch.returncode == 1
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


def call(model=None, **behavior):
    body = one_cent_call(**behavior)[-1]
    return json.dumps(body | {"model": model or body["model"]})


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ([call(status=402), call()], [], ""),
        ([call(status=402), call("unpriced")], [], "provider_credit"),
        ([call(), call("gpt-4o-mini")], [call(status=402)], "provider_credit"),
        ([call(), call("gpt-4o-mini", status=402)], [call()], ""),
    ],
    ids=["recovers", "then refused", "restart is blocked", "restart recovers"],
)
def test_task_is_blocked_until_a_later_call_is_served(
    daemon, provider, tmp_path, first, second, cause
):
    command = [sys.executable, "-IS", "-c", TOLERANT_AGENT, "\n".join(first), "\n".join(second)]
    terms = {"tasks": numbers(1), "cwd": tmp_path, "env": provider.environ("openai")}
    with connect_sync(daemon.state) as node:
        batch = node.submit(command, spend_max="1USD", restart="on-failure", **terms)
        batch.wait()
        assert [task.result.cause for task in batch.tasks()] == [cause]


def test_earlier_call_that_ends_later_does_not_unblock_a_task(daemon, provider, tmp_path):
    command = [sys.executable, "-IS", "-c", OVERLAPPING_AGENT, call(hold=True), call(status=402)]
    terms = {"tasks": numbers(1), "cwd": tmp_path, "env": provider.environ("openai")}
    with connect_sync(daemon.state) as node:
        batch = node.submit(command, spend_max="1USD", **terms)
        await_true("the first call is held", lambda: provider.invoice.total_microusd)
        (tmp_path / "held").touch()
        await_true("the second call is refused", (tmp_path / "refused").exists)
        provider.release.set()
        batch.wait()
        assert [task.result.cause for task in batch.tasks()] == ["provider_credit"]


def test_grant_compares_only_its_own_batch(daemon, tmp_path):
    with connect_sync(daemon.state) as node:
        own, other = (node.make_grant(NewGrant(energy="1kJ")).token for _ in range(2))
    terms = {"tasks": ["1"], "vary": {"m": ["a", "b"]}, "cwd": tmp_path}
    with connect_sync(daemon.state, grant=own) as node:
        batch = node.submit(["true", "{task}", "{m}"], name="varied", **terms)
        batch.wait()
        assert batch.compare().compared_tasks == 1
        assert batch.threshold("0%").outcome == "reached"
        qualified = f"varied@{node.grants()[0].id}"
    with connect_sync(daemon.state) as node:
        assert node.process(qualified).compare().compared_tasks == 1
    for token in (other, narrow(own, Terms(energy_uj=100_000_000))):
        with connect_sync(daemon.state, grant=token) as node:
            for name in ("varied", qualified):
                with pytest.raises(NodeError, match="not found"):
                    node.process(name).compare()


def test_sub_grant_cannot_retry_the_batch_of_its_parent(daemon, tmp_path):
    with connect_sync(daemon.state) as node:
        token = node.make_grant(NewGrant(energy="1kJ")).token
    with connect_sync(daemon.state, grant=token) as node:
        node.submit(["false"], name="parents", tasks=numbers(1), cwd=tmp_path).wait()
        work = node.ask(requests.retry_submission("parents"))
    child = narrow(token, Terms(energy_uj=100_000_000))
    with (
        connect_sync(daemon.state, grant=child) as node,
        pytest.raises(NodeError, match="not found"),
    ):
        node.send(work)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("PGPASSWORD", "hidden"),
        ("SSHPASS", "hidden"),
        ("MYSQL_PWD", "hidden"),
        ("npm_config__authToken", "hidden"),
        ("SLACK_WEBHOOK_URL", "https://example.org/hidden"),
        ("STORAGE", "AccountName=a;AccountKey=hidden"),
        ("REMOTE", "https://hidden@example.org/repository"),
        ("SIGNER", "-----BEGIN PRIVATE KEY-----\nhidden"),
    ],
)
def test_secret_is_not_kept_for_a_retry(name, value):
    plain = {"PWD": "/", "MAX_TOKENS": "9", "TOKENIZERS_PARALLELISM": "false", "BYPASS": "1"}
    kept = json.loads(retry_submission(Submission(process={"env": plain | {name: value}}), None))
    assert (kept["withheld_env"], kept["process"]["env"]) == ([name], plain)


def test_values_cannot_grow_a_job_without_bound(daemon, tmp_path):
    tasks = TaskList(["n"], [["x" * 100_000], [""]])
    with connect_sync(daemon.state) as node:
        batch = node.submit(["true", "{n}" * 200], tasks=tasks, cwd=tmp_path)
        batch.wait()
        first, second = (task.result for task in batch.tasks())
    assert "its placeholders expand to more than" in first.reason
    assert second.outcome == "succeeded"


def test_task_whose_reply_the_total_cut_short_is_retried(daemon, provider, tmp_path):
    env, body = provider.environ("openai"), chat(prompt(output_tokens=900))[-1]
    command = [sys.executable, "-IS", "-c", AGENT, json.dumps(body)]
    with connect_sync(daemon.state) as node:
        terms = {"tasks": numbers(1), "total_spend_max": "0.015USD", "cwd": tmp_path, "env": env}
        batch = node.submit(command, **terms)
        assert batch.wait().exit_code == 1
        (task,) = batch.tasks()
        assert (task.result.exit_code, task.result.cause) == (0, "spend_max")
        assert retry(node, batch.name, env, total_spend_max="1USD").wait().exit_code == 0


def test_task_that_exceeds_the_total_leaves_it_to_the_others(daemon, provider, tmp_path):
    calls = [chat(prompt(25_000), max_tokens=10), one_cent_call(), one_cent_call()]
    tasks = TaskList(["n", "body"], [["0", json.dumps(call[-1])] for call in calls])
    with connect_sync(daemon.state) as node:
        terms = {"total_spend_max": "0.05USD", "cwd": tmp_path, "env": provider.environ("openai")}
        batch = node.submit([*agent()[:-1], "{body}"], tasks=tasks, parallel=1, **terms)
        batch.wait()
        assert outcomes(batch) == ["failed", "succeeded", "succeeded"]


def test_job_does_not_displace_the_results_of_a_finished_batch(daemon):
    with connect_sync(daemon.state) as node:
        node.submit(["true"], name="trial-2", tasks=numbers(1)).wait()
        batch = node.submit(["false"], name="trial", tasks=numbers(2))
        batch.wait()
        assert outcomes(batch) == ["failed", "failed"]
        assert outcomes(node.process("trial-2")) == ["succeeded"]
