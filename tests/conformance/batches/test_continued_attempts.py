"""An interrupted attempt continues from its transcript, and ends as if it had never stopped."""

import signal

import pytest

from support.conformance.deployment import cli, deploy, output_of
from support.conformance.interrupted_batch import (
    AGENT,
    JUDGE,
    RUN,
    agent,
    await_held_calls,
    interrupt,
    resume,
    rows,
)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (directory := tmp_path / "project").mkdir()
    (directory / "agent.py").write_text(AGENT)
    (directory / "tasks.csv").write_text("id\na\n")
    monkeypatch.chdir(directory)
    return directory


@pytest.mark.tier("test", cases=["ctrl-c"])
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
        await_held_calls(provider)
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


def test_attempt_in_a_vm_continues(provider, vm_environment):
    words = ("--", "python3", "-IS", "agent.py", "{id}", 4, 2)
    interrupt(provider, "--vm", "--emulate", "--workdir=.", *words)
    done = resume(provider)
    assert done.code == 0, done.err
    assert len(provider.invoice.lines) in (4, 5)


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
