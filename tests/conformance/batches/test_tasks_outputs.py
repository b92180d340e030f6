"""In every mode, the export and `why` show a task's answer and its judge's reason."""

import json
import shutil
from pathlib import Path

import pytest

from maxwell import connect_sync
from maxwell.errors import NodeError
from maxwell.records.task_results import TaskList, TaskOutputs
from support.conformance.deployment import cli, deploy, output_of
from support.conformance.scored_batch import batch, column, every_way  # noqa: F401 - a fixture

AGENT = ["sh", "-c", "echo $0; echo thinking >&2", "{id}"]
JUDGE = "read word; [ $word = a ] || { echo not a; echo sorry >&2; exit 1; }"
IDS = TaskList(["id"], [["a"], ["b"]])


def outputs(job):
    return [task.outputs for task in job.tasks(outputs=True)]


@every_way
def test_export_has_the_answer_and_the_latest_judges_output(batch):  # noqa: F811
    batch.start(AGENT, tasks="tasks.csv", judge=JUDGE, cwd="{id}")
    assert batch.wait() == 1
    assert column(batch, "job_output") == ["a", "b", "c"]
    assert [text.replace("\n", "") for text in column(batch, "judge_output")] == [
        "",
        "not asorry",
        "not asorry",
    ]
    batch.resume(judge="read word; [ $word = b ] || echo fine")
    assert batch.wait() == 0
    assert column(batch, "job_output") == ["a", "b", "c"]
    assert column(batch, "judge_output") == ["fine", "", "fine"]


@pytest.fixture(params=["standalone", "node", "cluster"])
def run(request, shared_deployment, tmp_path, monkeypatch):
    """Returns a function that runs a batch, and returns the options with which to read it."""
    monkeypatch.chdir(tmp_path)

    def run_batch(name, *words):
        if request.param == "standalone":
            command, where = ("run", "--out=out"), ("--run", "out")
        else:
            where = ("--node", shared_deployment(request.param).home.state)
            command = ("submit", "--wait", "--carry", *where)
        done = cli(*command, "--name", name, "--workdir=work/{attempt}", *words)
        assert "finished" in done.err, done.err
        return where

    return run_batch


def why(*words):
    return output_of("why", *words, environ={"COLUMNS": "100"}).splitlines()


def test_why_leads_with_the_input_the_answer_and_the_reason(run):
    scripts = [
        "echo 41",
        "echo no such file >&2; exit 3",
        "seq 5000; printf '\\033[2J\\0\\377'",
        "echo so far; exec sleep 600",
    ]
    Path("tasks.jsonl").write_text("".join(json.dumps({"q": one}) + "\n" for one in scripts))
    options = ("--tasks=tasks.jsonl", "--timeout=5s", "--judge=echo expected 42; exit 1")
    where = run("asked", *options, "--", "sh", "-c", 'eval "$MAXWELL_TASK_Q"')
    wrong, crashed, long, late = (why(f"asked-{index}", *where) for index in (1, 2, 3, 4))
    assert wrong[:5] == [
        "asked-1: unsolved (its judge rejected it with exit code 1)",
        "",
        "  input     q: echo 41",
        "  answer    41",
        "  judge     expected 42",
    ]
    assert wrong[5].startswith("  cost  ")
    assert "`maxwell why asked-1 -v --" in wrong[-1]
    assert crashed[2] == "  error     no such file"
    assert crashed[4:6] == ["  answer    (no output)", "  judge     expected 42"]
    assert (long[3], long[8].strip()) == ("  answer    1 […]", "\\x1b[2J\\x00\\xff")
    assert (late[0], late[3]) == ("asked-4: unsolved (reached its deadline)", "  answer    so far")
    verbose = why("asked-1", "-v", *where)
    assert (verbose[:6], "what happened" in verbose) == (wrong[:6], True)
    assert json.loads(output_of("why", "asked-1", "--json", *where)).keys() == {"process", "why"}
    rows = json.loads(output_of("report", "asked", "--json", *where))
    assert rows[2]["job_output"] == "".join(f"{n}\n" for n in range(1, 5001)) + "\x1b[2J\0\\xff"


@pytest.mark.tier("ci", cases=["node"])
def test_deciding_attempt_gives_the_outputs(run):
    options = ("--escalate=model=small,large", "--judge=grep large", "--tasks=tasks.csv")
    Path("tasks.csv").write_text("id\na\n")
    where = run("steps", *options, "--", "echo", "{model}")
    (row,) = json.loads(output_of("report", "steps", "--json", *where))
    assert (row["job_output"], row["judge_output"]) == ("large\n", "large\n")
    lines = why("steps-1", *where)
    assert lines[0] == "steps-1: solved"
    assert "  attempts  1 unsolved (small) | 2 solved (large, shown above)" in lines


def test_grant_reads_only_its_own_outputs(shared_deployment, tmp_path):
    home = shared_deployment("node").home
    token = home.request("grant", "new", "1MJ", "--for", "bea").strip()
    terms = {"tasks": IDS, "cwd": tmp_path, "judge": JUDGE}
    with connect_sync(home.state) as owner, connect_sync(home.state, grant=token) as holder:
        owner.submit(AGENT, name="secret", **terms).wait()
        own = holder.submit(AGENT, name="granted", funds="100kJ", **terms)
        own.wait()
        wrong = TaskOutputs(job="b\n", job_errors="thinking\n", judge="not a\nsorry\n")
        assert outputs(own)[1] == outputs(owner.process("granted"))[1] == wrong
        assert [task.outputs for task in own.tasks()] == [None, None]
        with pytest.raises(NodeError):
            outputs(holder.process("secret"))


def test_log_on_an_unreachable_node_is_marked(tmp_path):
    (tmp_path / "work").mkdir()
    with deploy("cluster", tmp_path) as cluster:
        with connect_sync(cluster.home.state) as node:
            node.submit(AGENT, name="far", tasks=IDS, cwd=tmp_path / "work", carry=True).wait()
        cluster.worker.stop()
        cluster.home.stop()
        for copy in cluster.home.state.glob("results*"):
            shutil.rmtree(copy) if copy.is_dir() else copy.unlink()
        cluster.home.start()
        cluster.home.await_ready()
        rows = json.loads(cluster.home.request("report", "far", "--json"))
    assert [row["score"] for row in rows] == ["solved"] * 2
    assert all(row["job_output"].startswith("[maxwell: the result of ") for row in rows)
