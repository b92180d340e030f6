"""An interrupted attempt continues from its transcript, and ends as if it had never stopped."""

import json
import signal
import sys

import pytest

from conformance.deployment import cli, deploy, output_of, spawn, terminate
from support.program import (
    HANG_S,
    await_true,
    children_of,
    descendants,
    is_running,
    kill,
    read_cmdline,
)

AGENT = """
import json, os, sys, urllib.error, urllib.request

task, steps, held_step, *options = sys.argv[1:]
seen = []
for step in range(int(steps)):
    settings = ["output_tokens=900", f"hold={int(step == int(held_step))}", *options]
    note = open("note.txt").read() if step == 2 and os.path.exists("note.txt") else ""
    text = f"{task} after {seen[-1:]} {note} [[{' '.join(settings)}]]"
    body = {"model": "gpt-4o", "max_tokens": 900, "messages": [{"role": "user", "content": text}]}
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        json.dumps(body).encode(),
        {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    reply = json.load(urllib.request.urlopen(request))
    if reply["choices"][0]["finish_reason"] != "stop":
        sys.exit("the reply was cut")
    seen.append(reply["id"])
print("done", *seen)
"""
"""Each call costs nearly a cent, and names the last reply, whose ID differs from call to call."""
JUDGE = "--judge=grep -q done"
RUN = ("--run", "out")


def agent(steps, held_step=-1, *options):
    return ("--", sys.executable, "-IS", "agent.py", "{id}", steps, held_step, *options)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (directory := tmp_path / "project").mkdir()
    (directory / "agent.py").write_text(AGENT)
    (directory / "tasks.csv").write_text("id\na\n")
    monkeypatch.chdir(directory)
    return directory


def await_held_call(provider):
    await_true("a call is held", lambda: any(one.behavior.hold for one in provider.requests))


def interrupt(provider, *words, fault=signal.SIGINT):
    """Starts a batch, and stops it during its held call."""
    words = ("run", "--name=kept", "--out=out", "--tasks=tasks.csv", JUDGE, *words)
    process = spawn(*words, environ=provider.environ("openai"))
    try:
        await_held_call(provider)
        agents = [pid for pid in descendants(process.pid) if b"-IS" in read_cmdline(pid)]
        if fault == "crash":
            (node,) = children_of(process.pid, b"--cancel-batches")
            process.send_signal(signal.SIGSTOP)
            kill(node)
        process.send_signal(signal.SIGKILL if fault == "crash" else fault)
        await_true("the agent has died", lambda: not any(map(is_running, agents)))
        provider.release.set()
        process.wait(HANG_S)
    finally:
        terminate(process)


def resume(provider, *words):
    return cli("resume", *RUN, *words, environ=provider.environ("openai"))


def rows(*where):
    return json.loads(output_of("report", *(where or RUN), "--json"))


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        (signal.SIGINT, ()),
        (signal.SIGKILL, ()),
        ("crash", ()),
        (signal.SIGINT, ("--confine",)),
    ],
    ids=["ctrl-c", "kill", "crash", "confined"],
)
def test_only_the_call_in_flight_may_be_paid_twice(provider, fault, options):
    interrupt(provider, "--total-spend-max=5USD", *options, *agent(6, 4), fault=fault)
    done = resume(provider)
    (row,) = rows()
    assert (done.code, row["score"]) == (0, "solved"), done.err
    assert len(provider.invoice.lines) in (6, 7)
    assert f"reused {11 - len(provider.invoice.lines)} replies, which saved" in done.err
    assert row["cost_microusd"] == provider.invoice.total_microusd
    assert len(set(row["job_output"].split())) == 1 + 6
    assert cli("audit", "out").code == 0


@pytest.mark.parametrize("restart", ["never", "lost"])
def test_node_continues_an_attempt_that_its_crash_interrupted(provider, tmp_path, restart):
    keys = provider.environ("openai")
    with deploy("node", tmp_path) as deployment:
        node, variables = deployment.home, [f"--env={name}" for name in keys]
        where = ("kept", "--node", node.state)
        options = ("--tasks=tasks.csv", JUDGE, f"--restart={restart}", "--spend-max=0.08USD")
        words = ("submit", "--name", *where, *variables, *options, *agent(6, 4))
        output_of(*words, environ=keys)
        await_held_call(provider)
        node.stop(signal.SIGKILL)
        provider.release.set()
        node.start()
        node.await_ready()
        cli("wait", *where)
        done = cli("resume", *where, "--wait", *variables, environ=keys)
        assert done.code == 0, done.err
    assert len(provider.invoice.lines) in (6, 7)


def test_spent_total_loses_no_reply(provider):
    words = ("run", "--out=out", "--tasks=tasks.csv", JUDGE, "--total-spend-max=0.035USD")
    cli(*words, *agent(6), environ=provider.environ("openai"))
    assert rows()[0]["score"] == "unscored"
    done = resume(provider, "--total-spend-max=0.1USD")
    assert done.code == 0, done.err
    assert "reused 3 replies" in done.err
    assert rows()[0]["cost_microusd"] == provider.invoice.total_microusd


@pytest.mark.parametrize(("limit", "score"), [("0.05USD", "unsolved"), ("0.06USD", "solved")])
def test_reused_replies_count_once_against_the_tasks_own_limit(provider, limit, score):
    interrupt(provider, f"--spend-max={limit}", *agent(6, 3))
    resume(provider)
    assert rows()[0]["score"] == score


def test_reused_replies_count_against_the_time_limit(provider):
    """The recorded replies took longer than the limit, but arrive at once."""
    interrupt(provider, *agent(3, 2, "latency_ms=1500"))
    resume(provider, "--timeout=2s")
    (row,) = rows()
    assert (row["score"], row["cause"]) == ("unsolved", "timeout")


def test_changed_input_ends_the_reuse(provider, project):
    (project / "note.txt").write_text("2 passed")
    interrupt(provider, *agent(6, 4))
    (project / "note.txt").write_text("2 failed")
    assert "reused 2 replies" in resume(provider).err
    assert len(provider.invoice.lines) == 5 + 4
    explanation = " ".join(output_of("why", "a", *RUN).split())
    assert all(text in explanation for text in ("at call 3", "2 passed", "2 failed"))


def test_repetitions_and_extra_tries_get_replies_of_their_own(provider):
    keys = provider.environ("openai")
    words = ("run", "--out=out", "--tasks=tasks.csv", "--judge=false", "--repeat=2")
    cli(*words, *agent(2), environ=keys)
    done = cli("retry", *RUN, environ=keys)
    assert len(provider.invoice.lines) == 2 * 2 * 2
    assert "reused" not in done.err


def test_comparison_has_the_cost_of_an_undisturbed_run(provider):
    def cost(*where):
        (group,) = json.loads(output_of("report", *where, "--by=id", "--json"))["groups"]
        return group["cost_microusd"]

    interrupt(provider, *agent(6, 4))
    resume(provider)
    words = ("run", "--out=plain", "--tasks=tasks.csv", JUDGE, *agent(6, 4))
    cli(*words, environ=provider.environ("openai"))
    assert cost(*RUN) == pytest.approx(cost("--run", "plain"), abs=20)
