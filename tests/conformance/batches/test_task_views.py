"""One command describes a whole batch: its table, its failures, its progress and its calls."""

import csv
import io
import json
import subprocess

import pytest

from maxwell import connect_sync
from maxwell.client import requests
from maxwell.errors import NodeError
from maxwell.records.task_results import TaskList
from support.conformance.deployment import spawn
from support.node.task_agent import agent, numbers, retry


@pytest.fixture(params=["node", "cluster"])
def deployment(request, shared_deployment):
    return shared_deployment(request.param)


@pytest.mark.tier("test", cases=["node"])
def test_export_has_a_row_of_text_per_task(deployment, tmp_path):
    home = deployment.home
    tasks = TaskList(["name", "code"], [["=1+1", "0"], ['é,"\x1b[2J\n', "3"]])
    with connect_sync(home.state) as node:
        command = ["sh", "-c", "exit $0", "{code}"]
        node.submit(command, name="export", tasks=tasks, cwd=tmp_path, carry=True).wait()
        served = b"".join(node.chunks(requests.tasks_path("export") + "?csv=1"))
    assert home.cli("report", "export", "--csv").out == served
    rows = list(csv.DictReader(io.StringIO(served.decode("utf-8-sig"), newline="")))
    assert [(row["name"], row["task_name"], row["reason"]) for row in rows] == [
        ("export-1", "'=1+1", ""),
        ("export-2", tasks.rows[1][0], "exit code 3"),
    ]
    first, second = json.loads(home.request("report", "export", "--json"))
    assert (first["task_name"], first["outcome"], second["exit_code"]) == ("=1+1", "succeeded", 3)
    text = home.request("report", "export")
    assert (len(text.splitlines()), "\x1b" in text) == (3, False)
    assert "is not a batch" in home.cli("report", "export-1").err
    assert "does not apply" in home.cli("report", "export", "--since", "7d").err


@pytest.mark.tier("test", cases=["node"])
def test_total_is_explained_and_calls_span_a_retry(deployment, provider, tmp_path):
    home, env = deployment.home, provider.environ("openai")
    if deployment.worker is not home:
        home = deployment.worker  # A total pins the batch, and the home node is drained.
    # The first task fails once, after its calls.
    command = ["sh", "-c", '"$@" && { [ $MAXWELL_INDEX != 1 ] || ! mkdir once; }', "sh", *agent()]
    with connect_sync(home.state) as node:
        terms = {"tasks": numbers(4), "total_spend_max": "0.05USD", "cwd": tmp_path, "env": env}
        node.submit(command, name="paid", parallel=1, **terms).wait()
        why = home.request("why", "paid").splitlines()
        assert "spent 0.04 USD of 0.05 USD" in why
        assert why[1].startswith("unsolved: 1 × exit code 1")
        assert any(line.startswith("per success: 0.04 USD and ") for line in why)
        job_why = " ".join(home.request("why", "paid-1", "-v").split())
        assert ("and cost 0.02 USD" in job_why, "of 0.05 USD" in job_why) == (True, False)
        assert "run `maxwell resume paid --total-spend-max 0.11USD --node " in why[-1]
        assert f"maxwell: {why[-1]}" in home.cli("wait", "paid").err.splitlines()
        batch, gaps = retry(node, "paid", env, total_spend_max="0.21USD"), []
        followed = [call.job for call in batch.calls(follow=True, on_gap=gaps.append)]
        assert batch.wait().exit_code == 0
    jobs = [f"paid-{index}" for index in (1, 1, 2, 3, 4) for _ in range(2)]
    assert (sorted(followed), gaps) == (jobs, [])
    for daemon in deployment.daemons:
        listed = daemon.cli("calls", "paid", "--json")
        calls = [json.loads(line) for line in listed.out.splitlines()]
        assert ([call["job"] for call in calls], "warning" in listed.err) == (jobs, False)
        assert sum(call["cost_microusd"] for call in calls) == provider.invoice.total_microusd
    assert [line.split()[0] for line in home.request("calls", "paid").splitlines()] == [
        "job",
        *jobs,
    ]


def test_calls_come_from_the_node_that_ran_each_job(deployment, provider, tmp_path):
    terms = {"cwd": tmp_path / "{n}", "env": provider.environ("openai"), "spend_max": "1USD"}
    with connect_sync(deployment.home.state) as node:
        batch = node.submit(agent(), name="spread", tasks=numbers(2), carry=True, **terms)
        assert batch.wait().exit_code == 0
        calls = batch.calls(on_gap=pytest.fail)
        assert [call.job for call in calls] == ["spread-1"] * 2 + ["spread-2"] * 2


def test_grant_lists_only_its_own_calls(shared_deployment, provider, tmp_path):
    home = shared_deployment("node").home
    token = home.request("grant", "new", "1MJ", "--for", "ada").strip()
    terms = {"cwd": tmp_path, "env": provider.environ("openai"), "spend_max": "1USD"}
    with connect_sync(home.state) as owner, connect_sync(home.state, grant=token) as holder:
        private = owner.submit(agent(), name="private", tasks=numbers(1), **terms)
        private.wait()
        own = holder.submit(agent(), name="own", tasks=numbers(1), funds="100kJ", **terms)
        own.wait()
        assert [call.job for call in own.calls()] == ["own-1"] * 2
        assert [call.job for call in owner.process("own").calls()] == ["own-1"] * 2
        with pytest.raises(NodeError):
            list(holder.process("private").calls())
        pid = next(private.tasks()).result.pids[0]
        for name in ("own", "private"):
            with pytest.raises(NodeError):
                list(holder.chunks(f"/v1/processes/{name}/logs?stream=calls&task=1&pid={pid}"))


def test_wait_reports_progress_without_a_terminal(shared_deployment, tmp_path):
    home = shared_deployment("node").home
    with connect_sync(home.state) as node:
        command = ["sh", "-c", "[ $MAXWELL_INDEX = 1 ] || exec sleep 600"]
        batch = node.submit(command, name="slow", count=3, parallel=1, cwd=tmp_path)
        with spawn("wait", "slow", "--node", home.state, stderr=subprocess.PIPE) as waiting:
            line = waiting.stderr.readline().decode()
            batch.kill()
            waiting.communicate()
    assert line.startswith("maxwell: slow: 1 of 3 done, 1 active, about ")
