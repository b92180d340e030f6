"""openai-agents runs as a batch with one total, and each task pays for its sandbox."""

import csv
import io
import json
import sys

import pytest

import maxwell
from maxwell.records.api.daily_usage import read_daily_usage
from support.conformance.deployment import deploy
from support.frameworks.project import PROGRAMS
from support.program import await_true

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment"), pytest.mark.tier("22")]


@pytest.mark.timeout(1_800)
def test_ten_tasks_include_their_sandboxes_and_leave_none(project, provider, monkeypatch):
    call = {"cmd": "echo answer=$((6 * 7))", "yield_time_ms": 600_000}
    monkeypatch.setattr("support.provider.request._example", lambda _schema: call)
    (project.directory / "tasks.csv").write_text("\n".join(["id", *"abcdefghij"]))
    with (
        deploy("node", project.home, ("--e2b", "0"), node={"cells": None}) as nodes,
        maxwell.connect_sync(nodes.home.state) as client,
    ):
        done = project.execute(
            *(sys.executable, "-m", "maxwell", "submit", "--node", nodes.home.state),
            *("--name", "eval", "--tasks", "tasks.csv", "--total-spend-max", "1USD"),
            "--no-preload",  # A shared process would use energy that belongs to no task.
            *("--parallel", "2", "--", "python", PROGRAMS / "sandbox_agent.py"),
            environ=provider.environ("openai"),
        )
        assert done.returncode == 0, done.stderr
        client.process("eval").wait()
        rows = list(csv.DictReader(io.StringIO(nodes.home.request("report", "eval", "--csv"))))
        assert [(row["outcome"], row["calls"]) for row in rows] == [("succeeded", "2")] * 10
        assert sum("answer=42" in json.dumps(one.body) for one in provider.requests) == 10
        assert client.processes() == []
        jobs = client.processes(ended=True)
        tasks = {job.name: job for job in jobs if job.name.startswith("eval-")}
        boxes = [job for job in jobs if job.vm_backend]
        assert [int(row["energy_uj"]) for row in rows] == [
            tasks[f"eval-{n}"].used_uj for n in range(1, 11)
        ]
        assert len(boxes) == 10
        total_uj = sum(task.energy_uj for task in tasks.values())
        assert total_uj > sum(box.energy_uj for box in boxes) > 0
        await_true(
            "the tasks add up to all that the account has used",
            lambda: (
                sum(day.energy_uj for day in read_daily_usage(nodes.home.state / "node.db"))
                == total_uj
            ),
        )
