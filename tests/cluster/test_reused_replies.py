"""A portable task that is interrupted pays on its next node only for the replies that it lacks."""

import sqlite3
import sys
from collections import Counter
from contextlib import closing

import pytest

from maxwell.records.model_bill import total
from support.cluster.commands import run
from support.cluster.nodes import cluster, placing_on
from support.program import await_true
from support.provider import serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
AGENT = """
import json, os, pathlib, sys, time, urllib.request

signals, reply_id = pathlib.Path(sys.argv[1]), ""
for step in range(1, 6):
    while step > int((signals / "limit").read_text() or 0):
        time.sleep(0.05)
    messages = [{"role": "user", "content": f"step {step} after {reply_id}"}]
    body = json.dumps({"model": "gpt-4o", "messages": messages, "max_tokens": 200}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    reply_id = json.load(urllib.request.urlopen(urllib.request.Request(url, body, headers)))["id"]
    (signals / f"done-{step}").touch()
"""
"""Each request quotes the ID of the last reply, which the provider never repeats."""


@pytest.fixture
def provider(monkeypatch):
    with serving() as server:
        for name, value in server.environ("openai").items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def nodes(tmp_path, provider):
    """Has the only task of a batch make three calls on `b`, and wait."""
    (project := tmp_path / "project").mkdir()
    (project / "tasks.csv").write_text("id\nx\n")
    (project / "agent.py").write_text(AGENT)
    (tmp_path / "limit").write_text("0")
    terms = ("--name", "eval", "--carry", "--tasks", "tasks.csv", "--restart", "lost")
    command = (sys.executable, "agent.py", str(tmp_path))
    with cluster(tmp_path, "a", "b") as (a, b):
        with placing_on(b, [a, b]):
            run(a, project, "submit", *terms, "--total-spend-max", "$1", "--", *command)
            advance(tmp_path, 3)
        yield a, b


def advance(signals, step):
    (signals / "limit").write_text(str(step))
    await_true(f"step {step} is done", (signals / f"done-{step}").exists)


def copied_bytes(node):
    """Returns the length of the partial transcript that a node has."""
    if not (index := node.state / "results.db").exists():
        return 0
    query = "SELECT MAX(0 + key) FROM results, json_each(CAST(result AS TEXT), '$.logs')"
    with closing(sqlite3.connect(index)) as database:
        if not database.execute("SELECT * FROM sqlite_master").fetchall():
            return 0
        return database.execute(query).fetchone()[0]


def paid_steps(provider):
    return Counter(int(one.body["messages"][0]["content"].split()[1]) for one in provider.requests)


def bill_of(node, name="eval"):
    return total(node.client.process(name).info().models)


def test_lost_node_costs_only_the_latest_reply(tmp_path, provider, nodes):
    a, b = nodes
    (transcript,) = b.state.glob("logs/transcripts/*.log")
    await_true("a has the transcript", lambda: copied_bytes(a) == transcript.stat().st_size)
    advance(tmp_path, 4)
    # A call that is still in flight at the loss would stay unconfirmed.
    await_true("it is billed", lambda: bill_of(b, "eval-1").output_tokens == 400)
    b.lose_power()
    b.kill()
    (tmp_path / "limit").write_text("5")
    assert a.client.process("eval").wait().batch.succeeded == 1
    paid = paid_steps(provider)
    assert ([paid[step] for step in (1, 2, 3, 5)], paid[4] in (1, 2)) == ([1] * 4, True)
    bill, invoice = bill_of(a), provider.invoice.total_microusd
    assert bill.reused == 5 - paid[4]
    assert bill.cost_microusd - bill.unconfirmed_microusd <= invoice <= bill.cost_microusd
    b.start()
    await_true("its return settles the bill", lambda: bill_of(a).cost_microusd == invoice)


@pytest.mark.tier("ci")
def test_killed_batch_resumes_on_another_node_and_pays_once(tmp_path, provider, nodes):
    a, b = nodes
    run(b, tmp_path, "kill", "eval")
    a.client.process("eval").wait()
    (tmp_path / "limit").write_text("5")
    with placing_on(a, [a, b]):
        run(b, tmp_path / "project", "resume", "eval")
        assert a.client.process("eval").wait().batch.succeeded == 1
    assert paid_steps(provider) == dict.fromkeys(range(1, 6), 1)
    (task,) = a.client.process("eval").tasks()
    killed, resumed = task.result.history
    assert (killed.node, resumed.node, resumed.reused) == ("b", "a", 3)
    assert resumed.borrowed_microusd == killed.cost_microusd
    assert bill_of(a).cost_microusd == provider.invoice.total_microusd
