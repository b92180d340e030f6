"""Tasks that `task_id` names get corrected keys and single retries, through every interface."""

import csv
from pathlib import Path

import httpx2
import pytest

from maxwell import connect_sync
from maxwell.records.api.state_dir import SOCKET_FILE
from support.conformance.batch_interfaces import CommandLine, PlainHttp, PythonClient
from support.conformance.deployment import cli
from support.program import HANG_S

AGENT = 'echo "$1" >> "$0"; echo "$1" > answer; echo "$1$MAXWELL_TASK_KEY"'
JUDGE = "grep -qx {key} && grep -qx {key} answer"
ENV = {"PATH": "/usr/bin:/bin"}


@pytest.fixture(params=["run", "node", "carry", "python", "http"])
def batch(request, tmp_path, monkeypatch, shared_deployment):
    kind = request.param
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    name = f"keys-{kind}"
    if kind == "run":
        interface = CommandLine(name, None)
    elif kind == "carry":
        interface = CommandLine(name, shared_deployment("cluster").home, "--carry")
    elif kind == "node":
        interface = CommandLine(name, shared_deployment("node").home)
    elif kind == "python":
        interface = PythonClient(name, connect_sync(shared_deployment("node").home.state))
    else:
        socket = shared_deployment("node").home.state / SOCKET_FILE
        transport = httpx2.HTTPTransport(uds=str(socket))
        client = httpx2.Client(transport=transport, base_url="http://localhost", timeout=HANG_S)
        interface = PlainHttp(name, client)
    yield interface
    interface.close()


@pytest.mark.tier("ci", cases=["node"])
def test_corrected_keys_change_the_score_and_run_no_agent(batch, tmp_path):
    runs = tmp_path / "runs"

    def finished():
        batch.wait()
        solved = [row["score"] == "solved" for row in batch.rows()]
        return solved, "".join(sorted(runs.read_text().split()))

    Path("tasks.csv").write_text("task_id,n,key\nSet/0,1,1\nSet/1,2,9\n1,3,3\nok,5,5\n")
    column = "task_id" if isinstance(batch, PlainHttp) else "id"
    options = {"judge": JUDGE, "judge_only": ["key"], "cwd": f"work/{{{column}}}/{{attempt}}"}
    Path("work").mkdir()
    batch.start(["sh", "-c", AGENT, str(runs), "{n}"], tasks="tasks.csv", env=ENV, **options)
    assert finished() == ([True, False, True, True], "1235")

    Path("tasks.csv").write_text("task_id,n,key\n1,3,8\nSet/0,1,7\nSet/1,2,2\nSet/3,4,4\nok,5,5\n")
    batch.resume(tasks="tasks.csv", judge=JUDGE)
    assert finished() == ([False, True, False, True, True], "12345")
    if isinstance(batch, CommandLine):
        assert "(Set/0, task_id=1)" in " ".join(batch.printed.split())
        assert [row["key"] for row in batch.rows()] == ["7", "2", "8", "5", "4"]

    for task, expected in [("Set/0", "112345"), ("task_id=1", "1123345"), ("1", "11123345")]:
        batch.retry(task=[task])
        assert finished()[1] == expected


def test_a_correction_needs_a_judge_and_leaves_the_jobs_columns(tmp_path):
    tasks = tmp_path / "tasks.csv"
    tasks.write_text("task_id,n,key\na,1,1\nb,2,9\n")
    judge = ("--judge", "grep -qx {key}")
    start = ("--out=out", "--tasks=tasks.csv", "--judge-only=key", *judge, "--", "echo", "{n}")
    assert cli("run", *start, cwd=tmp_path).code == 1
    assert cli("logs", "b", "--run=out", cwd=tmp_path).out.startswith(b"2\n")
    before = (tmp_path / "out/results.csv").read_text()
    for row, options in [("b,2,2", ()), ("b,9,9", judge)]:
        tasks.write_text(f"task_id,n,key\na,1,1\n{row}\n")
        done = cli("resume", "--run=out", "--tasks=tasks.csv", *options, cwd=tmp_path)
        assert "MX1009" in done.err
        assert "with --judge, the columns of --judge-only may change" in " ".join(done.err.split())
    assert (tmp_path / "out/results.csv").read_text() == before


def test_a_list_without_ids_gets_numbered_directories_and_can_change(tmp_path):
    tasks, runs = tmp_path / "tasks.csv", tmp_path / "runs"
    tasks.write_text("n,key\n5,5\n6,9\n")
    start = ("--out=out", "--tasks=tasks.csv", "--judge-only=key", "--vary=m=a,b", "--judge", JUDGE)
    job = ("--workdir=work/{id}/{m}/{attempt}", "--", "sh", "-c", AGENT, str(runs), "{n}")
    assert cli("run", *start, *job, cwd=tmp_path).code == 1
    for rows, options in [("7,7\n6,6\n5,5\n", ("--judge", JUDGE)), ("8,8\n", ())]:
        tasks.write_text(f"n,key\n{rows}")
        done = cli("resume", "--run=out", "--tasks=tasks.csv", *options, cwd=tmp_path)
        assert done.code == 0, done.err
        assert "{id}" not in done.err
    assert "".join(sorted(runs.read_text().split())) == "55667788"
    exported = csv.DictReader((tmp_path / "out/results.csv").read_text().splitlines())
    assert [row["id"] + row["key"] for row in exported][::2] == ["15", "26", "37", "48"]
    answers = [(tmp_path / f"work/{number}/b/1/answer").read_text() for number in "1234"]
    assert answers == ["5\n", "6\n", "7\n", "8\n"]
