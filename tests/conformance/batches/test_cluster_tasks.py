"""A real cluster runs a task list on a node other than its home, and retries it from there."""

import csv
import json
import signal
import sys

import pytest

from maxwell import connect_sync
from maxwell.client import requests
from maxwell.cluster.transport.env_keys import ENV_KEY_VARIABLE
from maxwell.records.api.models import NewGrant
from maxwell.records.task_results import TaskList
from support.conformance.cluster_agent import AGENT
from support.conformance.deployment import deploy
from support.conformance.steps import one_cent_call
from support.program import await_true
from support.provider import serving

REWARD = """
[[sponsor]]
name = "sponsor"
escrow = "10 J"

[[reward]]
sponsor = "sponsor"
name = "primes"
resolver = "prime"
pays = "1 mJ"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    root = tmp_path_factory.mktemp("tasks")
    (root / "key").write_text("1a" * 32)
    environ = {ENV_KEY_VARIABLE: str(root / "key")}
    with deploy("cluster", root, environ=environ, tables=REWARD) as deployment:
        yield deployment


def test_rejected_key_stops_a_batch_that_continues_after_a_crash(cluster, tmp_path):
    def call(**behavior):
        return {"CALL": json.dumps(one_cent_call(**behavior)[-1])}

    tasks = TaskList(["n", "text"], [[str(n), f"secret{n} {{n}}"] for n in range(3)])
    command = [sys.executable, "-IS", "-c", AGENT, "{n}"]
    with serving() as provider:
        keys = provider.environ("openai")
        with connect_sync(cluster.home.state) as home:
            env = keys | call(status=401) | {"V": "<{text}>"}
            terms = {"carry": True, "cwd": tmp_path, "parallel": 1, "spend_max": "1USD"}
            ended = home.submit(command, name="agents", tasks=tasks, env=env, **terms).wait()
        assert (ended.cause, ended.batch.failed, ended.batch.cancelled) == ("provider_key", 1, 2)
        cluster.home.restart(signal.SIGKILL)
        cluster.worker.await_members("home", "worker")
        cluster.home.request("node", "drain", "home")
        with connect_sync(cluster.worker.state) as worker:
            batch = worker.process("agents").retry(env=keys | call())
            assert batch.wait().exit_code == 0
            results = [task.result for task in batch.tasks()]
        assert [result.attempts for result in results] == [2, 1, 1]
        assert sum(r.cost_microusd for r in results) == provider.invoice.total_microusd == 30_000
    assert all(result.output_tokens for result in results)
    for daemon in cluster.daemons:
        calls = daemon.request("calls", "agents")
        assert all(f"agents-{index}" in calls for index in (1, 2, 3))
    assert [(tmp_path / f"out{n}").read_text() for n in range(3)] == [
        f"<secret{n} {{n}}>\n" for n in range(3)
    ]
    stored = (cluster.home.state.parent / "nats").rglob("*.blk")
    assert not any(b"<secret1" in path.read_bytes() for path in stored)


def test_modules_get_their_arguments_and_report_their_bits(cluster):
    tasks = TaskList(["first", "last"], [["100", "200"], ["200", "300"]])
    with connect_sync(cluster.home.state) as home:
        terms = {"args": ["{first}", "{last}"], "rewards": ["primes"], "funds": "5 J"}
        batch = home.submit("samples:scientist.wasm", name="search", tasks=tasks, **terms)
        assert batch.wait().exit_code == 0
        jobs = [home.ask(requests.process(f"search-{index}")) for index in (1, 2)]
        assert [(job.node, job.results) for job in jobs] == [("worker", 21), ("worker", 16)]
        assert [(task.result.bits_q32, task.result.energy_uj) for task in batch.tasks()] == [
            (job.bits_q32, job.used_uj) for job in jobs
        ]
        assert all(job.bits_q32 for job in jobs)


def test_grant_holder_retries_through_another_node(cluster):
    with connect_sync(cluster.home.state) as home:
        token = home.ask(requests.make_grant(NewGrant(energy="100 J"))).token
    tasks = TaskList(["last"], [["20"], ["no number"]])
    with connect_sync(cluster.worker.state, grant=token) as worker:
        terms = {"args": ["10", "{last}"], "funds": "5 J"}
        batch = worker.submit("samples:scientist.wasm", name="held", tasks=tasks, **terms)
        assert batch.wait().batch.failed_indexes == (2,)
        batch.retry().wait()
        assert [task.result.attempts for task in batch.tasks()] == [1, 2]


@pytest.mark.usefixtures("vm_environment")
def test_carried_vm_gets_its_values(cluster, tmp_path):
    command = ["sh", "-c", 'echo "$0 $MAXWELL_TASK_TEXT" > out', "{text}"]
    terms = {"vm": True, "carry": True, "cwd": tmp_path, "funds": "1kJ", "name": "guests"}
    with connect_sync(cluster.home.state) as home:
        batch = home.submit(command, tasks=TaskList(["text"], [["a {text}"]]), **terms)
        assert batch.wait().exit_code == 0
        assert home.ask(requests.process("guests-1")).node == "worker"
    assert (tmp_path / "out").read_text() == "a {text} a {text}\n"


def test_confined_batch_keeps_its_key_and_total_through_a_crash(cluster, tmp_path):
    script = AGENT + "while sys.argv[1] == '1' and not os.path.exists('go'): time.sleep(0.1)"
    tasks = TaskList(["n"], [[str(n)] for n in range(3)])
    with serving() as provider:
        keys = provider.environ("openai")
        env = keys | {"CALL": json.dumps(one_cent_call()[-1]), "V": "ran"}
        terms = {"confine": True, "cwd": tmp_path, "parallel": 1, "total_spend_max": "1USD"}
        with connect_sync(cluster.home.state) as home:
            command = [sys.executable, "-IS", "-c", script, "{n}"]
            home.submit(command, name="confined", tasks=tasks, env=env, **terms)
            await_true("the second task has made its call", (tmp_path / "out1").exists)
            second = home.process("confined-2")
            await_true("its reply is recorded", lambda: [*second.transcript()])
        cluster.home.restart(signal.SIGKILL)
        cluster.worker.await_members("home", "worker")
        (tmp_path / "go").touch()
        with connect_sync(cluster.worker.state) as worker:
            assert worker.ask(requests.wait("confined")).batch.failures == {"node_lost": 1}
            batch = worker.process("confined").retry(env=keys)
            assert batch.wait().exit_code == 0
            results = [task.result for task in batch.tasks()]
        assert [result.attempts for result in results] == [1, 2, 1]
        # The repeat has reused the reply of the lost attempt.
        assert sum(r.cost_microusd for r in results) >= provider.invoice.total_microusd == 30_000


def test_attempts_are_numbered_in_retries_and_escalations(cluster, tmp_path):
    command = ["sh", "-c", 'echo "$0"; test "$0" = 2', "{attempt}"]
    terms = {"tasks": ["a"], "cwd": tmp_path, "env": {}}
    with connect_sync(cluster.worker.state) as worker, connect_sync(cluster.home.state) as home:
        batch = worker.submit(command, name="carried", carry=True, **terms)
        assert (batch.wait().exit_code, batch.retry().wait().exit_code) == (1, 0)
        assert worker.submit(command, name="up", escalate="m=a,b", **terms).wait().exit_code == 0
        for node, name in ((worker, "carried-1"), (worker, "up-1"), (home, "up-1")):
            assert [line.strip() for line in node.process(name).logs(previous=True)] == ["1"]
        batch = worker.submit(command, name="spread", escalate="m=a,b", carry=True, **terms)
        assert [step.solved for step in batch.wait().batch.steps] == [0, 1]


def test_drain_with_a_deadline_lets_a_task_finish(cluster, tmp_path):
    gate, work = tmp_path / "gate", tmp_path / "work"
    work.mkdir()
    command = ["sh", "-c", 'until test -e "$0"; do sleep 0.1; done', str(gate)]
    with connect_sync(cluster.home.state) as home:
        batch = home.submit(command, tasks=["a"], cwd=work, env={}, carry=True, restart="lost")
        await_true(
            "a job starts", lambda: any(job.pid and not job.batch for job in home.processes())
        )
        name = home.process(f"{batch.name}-1").info().node
        try:
            assert home.drain(name, deadline="1h").drain_deadline
            assert f"{name} waits for 1 job until" in cluster.home.cli("node", "ls").out.decode()
            gate.touch()
            cluster.home.cli("node", "drain", name, "--deadline", "1h")
            assert [node.jobs for node in home.nodes() if node.name == name] == [0]
        finally:
            home.drain(name, on=False)
        assert batch.wait().exit_code == 0
    export = cluster.home.cli("report", batch.name, "--csv").out.decode()
    assert [row["attempt_nodes"] for row in csv.DictReader(export.splitlines())] == [name]
