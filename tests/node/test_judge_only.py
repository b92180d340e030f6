"""A finished attempt gets its verdict from a job that runs only the judge, never the command."""

import json
import shlex
import signal
import sys
from pathlib import Path

import pytest

from support.conformance.steps import one_cent_call
from support.node.counting_vm import assert_audit_passes
from support.node.daemon_process import DaemonProcess
from support.node.judge_call import CALL
from support.program import await_true
from support.provider import serving
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

BROKEN = "exit 127"
AGENT = ["sh", "-c", "echo 42 | tee -a ran"]
WAITS_ONCE = "test -e on || { touch on; sleep 999; }; grep -q 42"
REWARD = """
[[sponsor]]
name = "lab"
escrow = "1 kJ"

[[reward]]
name = "score"
sponsor = "lab"
resolver = "regex"
pattern = "score=([0-9]+)"
direction = "up"
pays = "1 J"
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("judge")
    (config := directory / "node.toml").write_text(REWARD)
    with DaemonProcess(directory / "node", str(config), "--budget", "1MJ") as daemon:
        yield daemon


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (path := tmp_path / "project").mkdir()
    monkeypatch.chdir(path)


def result_of(batch):
    batch.wait()
    (task,) = batch.tasks()
    return task.result


def log_of(job, **selection):
    return b"".join(data for _, data in job.output(**selection)).decode()


def check_view_of_the_attempt(node, **terms):
    command = ["sh", "-c", "echo $0 | tee -a ran; exit 3", "{size}"]
    terms |= {"tasks": ["a"], "cwd": "runs/{attempt}", "escalate": "size=s,m,l"}
    batch = node.client.submit(command, judge=f"grep -q m && {BROKEN}", **terms)
    assert result_of(batch).judged_next.number == 2
    batch.retry(judge="test {size} = m && echo {attempt} $MAXWELL_EXIT_CODE $(cat - ran)")
    result = result_of(batch)
    assert [attempt.verdict for attempt in result.history] == ["unsolved", "solved"], result
    job = node.client.process(f"{batch.name}-1")
    expected = "m\nmaxwell: judging attempt 2 again\n2 3 m m\n"
    assert log_of(job) == log_of(job, attempt=2) == expected


def test_judge_sees_the_attempt_as_it_ended(node):
    check_view_of_the_attempt(node)


def test_confined_judge_sees_the_attempt_as_it_ended(node):
    skip_without_sandbox()
    check_view_of_the_attempt(node, confine=True)


@pytest.mark.usefixtures("vm_environment")
def test_vm_judge_sees_the_attempt_as_it_ended(tmp_path):
    with DaemonProcess(tmp_path / "node", "--budget", "1MJ") as node:
        check_view_of_the_attempt(node, vm=True)


def test_rejection_does_not_restart_the_command(node):
    batch = node.client.submit(AGENT, count=1, parallel=1, judge=BROKEN, restart="on-failure")
    batch.wait()
    batch.retry(judge="false")
    assert result_of(batch).cause == "wrong_answer"
    assert Path("ran").read_text() == "42\n"


def test_batch_without_a_judge_can_be_given_one(node):
    batch = node.client.submit(["sh", "-c", "echo $MAXWELL_INDEX | tee -a ran; false"], count=2)
    batch.wait()
    node.client.submit(["echo", "other"], name=f"{batch.name}-2").wait()
    batch.resume(judge="grep -q 2")
    batch.wait()
    assert [task.result.score for task in batch.tasks()] == ["unsolved", "solved"]
    assert sorted(Path("ran").read_text().split()) == ["1", "2"]


def test_new_judge_earns_no_reward_again(node):
    judge = "echo score=2"
    batch = node.client.submit(["echo", "score=1"], tasks=["a"], judge=judge, rewards=["score"])
    assert batch.wait().earned_credits == 2_000_000
    batch.resume(judge=f"{judge}; false")
    assert result_of(batch).score == "unsolved"
    assert node.client.process(f"{batch.name}-1").info().earned_credits == 0


def test_empty_output_is_judged(node):
    batch = node.client.submit(["true"], tasks=["a"], judge=BROKEN)
    batch.wait()
    batch.retry(judge='test -z "$(cat)"')
    assert [attempt.verdict for attempt in result_of(batch).history] == ["solved"]


@pytest.mark.parametrize("damage", [Path.unlink, lambda log: log.write_bytes(b"")])
def test_lost_output_is_not_judged(node, damage):
    batch = node.client.submit(AGENT, tasks=["a"], judge=BROKEN)
    damage(node.state / "logs" / f"{result_of(batch).history[0].pid}.log")
    batch.retry(judge="grep -q 42")
    lost, repeated = result_of(batch).history
    assert (lost.verdict, lost.work.loss) == ("interrupted", "its output is gone")
    assert repeated.verdict == "solved"


def test_same_error_in_other_directories_has_one_digest(node):
    command = ["sh", "-c", "echo $0; echo noise $0 >&2", "{task}"]
    judge = 'echo "cannot open $PWD/x.py"; exit 2'
    batch = node.client.submit(command, tasks=["a", "b"], cwd="runs/{task}", judge=judge)
    batch.wait()
    first, second = (node.client.process(f"{batch.name}-{n}").info().judging for n in (1, 2))
    assert first.output == f"cannot open {Path.cwd()}/runs/a/x.py"
    assert first.output_digest == second.output_digest
    assert first.answer_digest != second.answer_digest


def test_kill_during_the_judge_keeps_the_work(node):
    batch = node.client.submit(AGENT, tasks=["a"], judge=WAITS_ONCE)
    await_true("the judge runs", Path("on").exists)
    batch.kill()
    batch.wait()
    batch.retry()
    assert result_of(batch).outcome == "succeeded"
    assert Path("ran").read_text() == "42\n"


def test_code_75_is_left_to_the_batch(node):
    command = ["sh", "-c", "test -e failed || { touch failed; exit 75; }"]
    batch = node.client.submit(command, tasks=["a"], judge="true", restart="on-failure")
    first, second = result_of(batch).history
    assert (first.cause, first.exit_code, first.work) == ("exited", 75, None)
    assert second.verdict == "solved"
    single = node.client.submit(["sh", "-c", "exit 75"], judge="exit 75")
    assert single.wait().cause == "wrong_answer"


def test_judge_gets_the_rest_of_the_limit_and_each_call_is_listed_once(node):
    call = [sys.executable, "-IS", "-c", CALL, json.dumps(one_cent_call()[-1])]
    judge = shlex.join(call) + " && false"
    with serving() as provider:
        env = provider.environ("openai")
        batch = node.client.submit(call, tasks=["a"], judge=BROKEN, env=env, spend_max="0.015USD")
        batch.wait()
        batch.retry(judge=judge, env=env)
        assert result_of(batch).score == "unscored"
        assert result_of(batch).cost_microusd <= 15_000
        batch.retry(spend_max="1USD", env=env)
        result = result_of(batch)
    assert (result.score, result.attempts) == ("unsolved", 1)
    assert sum(one.cost_microusd for one in batch.calls()) == result.cost_microusd
    job = node.client.process(f"{batch.name}-1")
    assert [one.cost_microusd for one in job.calls()] == [10_000, 10_000]
    assert "only the judge of attempt 1" in job.why()


@pytest.mark.parametrize(
    ("number", "options"),
    [
        (signal.SIGKILL, ["--cancel-batches"]),
        (signal.SIGKILL, []),
        (signal.SIGTERM, []),
    ],
)
def test_restart_of_the_node_repeats_only_the_judge(tmp_path, number, options):
    with DaemonProcess(tmp_path / "node", *options) as node:
        batch = node.client.submit(AGENT, name="b", tasks=["a"], judge=BROKEN)
        batch.wait()
        batch.retry(judge=WAITS_ONCE)
        await_true("the judge runs", Path("on").exists)
        node.stop(number)
    with node:
        batch = node.client.process("b")
        if options:
            assert result_of(batch).score == "unscored"
            batch.retry()
        assert result_of(batch).outcome == "succeeded"
        assert log_of(node.client.process("b-1")).count("42\n") == 1
    assert Path("ran").read_text() == "42\n"
    assert_audit_passes(node)


def test_crash_before_the_last_reply_keeps_the_work(tmp_path):
    call = [sys.executable, "-IS", "-c", CALL, json.dumps(one_cent_call(hold=True)[-1])]
    script = '"$@" & until test -e called; do sleep 0.1; done; echo 42 | tee -a ran'
    with serving() as provider, DaemonProcess(tmp_path / "node") as node:
        terms = {"env": provider.environ("openai"), "spend_max": "1USD", "judge": "grep -q 42"}
        node.client.submit(["sh", "-c", script, "sh", *call], name="b", tasks=["a"], **terms)
        await_true("the provider has the call", lambda: provider.requests)
        Path("called").touch()
        await_true("the command has ended", lambda: node.client.process("b-1").info().judging)
        node.stop(signal.SIGKILL)
        provider.release.set()
    with node:
        assert result_of(node.client.process("b")).outcome == "succeeded"
    assert Path("ran").read_text() == "42\n"
