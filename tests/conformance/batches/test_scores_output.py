"""A judge gets a whole answer or none, whatever else is printed and however full the disk is."""

import csv
import hashlib

import pytest

import maxwell
from support.conformance.deployment import cli
from support.node.daemon_process import DaemonProcess
from support.node.small_disk import fill, small
from support.program import await_true

__all__ = ["small"]

LIMIT_BYTES = 64 << 20
NOISE = "head -c 30000000 /dev/zero"
LONG_ANSWER = b"42\n" + bytes(30_000_000) + b"43\n"
IS_WHOLE = f"sha256sum | grep -q {hashlib.sha256(LONG_ANSWER).hexdigest()}"
AGENT = f"echo 42; {NOISE} >&2; {NOISE}; echo 43; {NOISE} >&2; echo last words >&2"
"""Prints `LONG_ANSWER`."""

on_nodes = pytest.mark.parametrize("kind", ["node", "cluster"])


def scores(out):
    with open(out / "results.csv", encoding="utf-8-sig") as file:
        return [(row["score"], row["cause"]) for row in csv.DictReader(file)]


@pytest.mark.parametrize("first_judge", [[], [f"--judge={NOISE}; false"]])
def test_new_judge_gets_all_of_a_long_answer(tmp_path, first_judge):
    (tmp_path / "tasks.csv").write_text("id\na\n")
    cli(
        "run", "--out=out", "--tasks=tasks.csv", *first_judge, "--", "sh", "-c", AGENT, cwd=tmp_path
    )
    assert cli("resume", "--run=out", f"--judge={IS_WHOLE}", cwd=tmp_path).code == 0
    assert scores(tmp_path / "out") == [("solved", "")]
    (row,) = maxwell.open_run(tmp_path / "out").rows()
    assert row["attempts"] == 1
    is_whole = row["job_output"] == LONG_ANSWER.decode()
    assert is_whole


@on_nodes
def test_each_output_has_its_own_limit(kind, shared_deployment, tmp_path):
    with maxwell.connect_sync(shared_deployment(kind).home.state) as node:
        batch = node.submit(
            ["sh", "-c", AGENT],
            tasks=["a"],
            judge=f"{IS_WHOLE} || exit; {NOISE}; echo verdict",
            cwd=tmp_path,
            carry=kind == "cluster",
        )
        batch.wait()
        (task,) = batch.tasks(outputs=True)
    assert task.result.score == "solved"
    assert len(task.outputs.job) == len(LONG_ANSWER)
    for text, end in ((task.outputs.job_errors, "last words\n"), (task.outputs.judge, "verdict\n")):
        assert (text[-len(end) :], text.count(" bytes omitted]")) == (end, 1)


def test_single_job_is_judged_on_all_of_its_answer(shared_deployment, tmp_path):
    with maxwell.connect_sync(shared_deployment("node").home.state) as node:
        job = node.submit(["sh", "-c", AGENT], judge=IS_WHOLE, cwd=tmp_path)
        assert job.wait().exit_code == 0


@on_nodes
def test_answer_past_the_limit_is_unsolved(kind, shared_deployment, tmp_path):
    agents = [f"head -c {size} /dev/zero" for size in (LIMIT_BYTES, LIMIT_BYTES + 1)] + ["yes"]
    with maxwell.connect_sync(shared_deployment(kind).home.state) as node:
        batch = node.submit(
            ["sh", "-c", "eval {task}"],
            tasks=agents,
            judge="true",
            cwd=tmp_path,
            carry=kind == "cluster",
        )
        batch.wait()
        results = [task.result for task in batch.tasks()]
    assert [result.score for result in results] == ["solved", "unsolved", "unsolved"]
    for result in results[1:]:
        assert (result.cause, result.attempts) == ("output_max", 1)
        assert "limit of 64 MiB" in result.reason


@pytest.mark.parametrize("first_judge", [[], ["--judge=false"]])
def test_new_judge_does_not_get_an_answer_past_the_limit(tmp_path, first_judge):
    (tmp_path / "tasks.csv").write_text("program\nyes\necho\n")
    cli(
        "run",
        "--out=out",
        "--tasks=tasks.csv",
        *first_judge,
        "--",
        "env",
        "{program}",
        cwd=tmp_path,
    )
    assert cli("resume", "--run=out", "--judge=true", cwd=tmp_path).code == 1
    assert scores(tmp_path / "out") == [("unsolved", "output_max"), ("solved", "")]
    table = cli("report", "--run=out", "--csv", cwd=tmp_path).out
    assert table == (tmp_path / "out/results.csv").read_bytes()
    assert b"y\n[maxwell: its standard output exceeded the limit of 64 MiB]" in table


@pytest.mark.parametrize("small", ["100m"], indirect=True)
@pytest.mark.parametrize("judge", [None, "grep -q 42"])
@pytest.mark.parametrize(("stream", "attempts"), [(1, 2), (2, 1)], ids=["answer", "errors"])
def test_attempt_runs_again_only_if_a_full_disk_took_its_answer(
    small, tmp_path, judge, stream, attempts
):
    flood = f"head -c 3000000 /dev/zero >&{stream}"
    agent = f"echo 42; touch started; until [ -e full ]; do sleep 0.1; done; {flood}"
    with DaemonProcess(small / "node") as node:
        batch = node.client.submit(
            ["sh", "-c", f"[ -e started ] && exec echo 42; {agent}"],
            tasks=["a"],
            judge=judge,
            cwd=tmp_path,
        )
        await_true("the job starts", (tmp_path / "started").exists)
        await_true("the answer is logged", lambda: any((small / "node/logs").glob("*.log")))
        fill(filler := small / "filler")
        with filler.open("r+b") as file:  # Logs leave 4 MiB free.
            file.truncate(filler.stat().st_size - (6 << 20))
        (tmp_path / "full").touch()
        await_true("the attempt ends", lambda: any(task.result.history for task in batch.tasks()))
        filler.unlink()
        batch.wait()
        (task,) = batch.tasks(outputs=True)
    assert (task.result.score, task.result.attempts) == ("solved", attempts)
    assert (task.outputs.job, task.result.extra_tries) == ("42\n", [])
