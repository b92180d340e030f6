"""`--repeat`, `--shuffle` and `--solved-min`, in each mode and through each interface."""

import json
from contextlib import closing
from pathlib import Path

import httpx
import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.records.run_directory import HISTORY_FILE
from support.conformance.batch_interfaces import CommandLine
from support.conformance.deployment import cli

ORDER = "cebad"
"""Seed 4, by `for n in 1 2 3 4 5; do echo $(printf 4:$n | sha256sum) $n; done | sort`."""
LOGGING = ["sh", "-c", 'echo "$0" >> ran; [ "$MAXWELL_TASK_ANSWER" = x ]', "{id}"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("tasks.csv").write_text("id,answer\na,x\nb,x\nc,y\nd,x\ne,x\n")


@pytest.fixture
def daemon(shared_deployment):
    return shared_deployment("node").home


def new_runs():
    runs = "".join(Path("ran").read_text().split())
    Path("ran").unlink()
    return runs


@pytest.mark.tier("test", cases=["node"])
@pytest.mark.parametrize("mode", ["run", "node", "cluster"])
def test_shuffled_pilot_of_repetitions_meets_its_threshold(mode, shared_deployment):
    home = None if mode == "run" else shared_deployment(mode).home
    flags = ["--carry"] if mode == "cluster" else []
    pilot = sorted(ORDER[:2])
    with closing(CommandLine("sampled", home, *flags)) as batch:
        batch.start(
            ["sh", "-c", "echo x > reply"],
            tasks="tasks.csv",
            cwd="work/{id}/{repetition}",
            judge="grep -qx {answer} reply",
            repeat=2,
            shuffle=4,
            tasks_max=2,
            solved_min="50%",
        )
        assert batch.wait() == 0
        assert "2 solved, 2 unsolved, 0 unscored" in batch.printed
        assert "--solved-min 50% is reached: 2 of the pilot's 4 runs solved (50%)" in batch.printed
        assert "the whole list of 5 tasks (10 runs) would cost about " in batch.printed
        rows = batch.rows()
        assert [(row["name"], row["id"], row["repetition"]) for row in rows] == [
            (f"sampled-{n + 1}", "abcde"[n // 2], str(n % 2 + 1)) for n in range(10)
        ]
        assert sorted({row["id"] for row in rows if row["score"] != "unscored"}) == pilot

        Path("more.csv").write_text("id,answer\nf,y\nc,y\n")
        batch.resume(tasks="more.csv", judge="grep -x {answer} reply")
        assert batch.wait() == 0
        assert "2 of the pilot's 4 runs solved (50%)" in batch.printed

        batch.resume()
        assert batch.wait() == 0
        assert "--solved-min 50% is reached: 8 of 12 runs solved (66.6%)" in batch.printed

        batch.resume(solved_min="66.7%")
        assert batch.wait() == 1
        assert "--solved-min 66.7% is missed" in batch.printed
    if mode == "run":
        first, *_ = json.loads(Path("out", HISTORY_FILE).read_text())["runs"]
        assert first["options"].items() >= {"repeat": 2, "shuffle": 4, "solved_min": "50%"}.items()


@pytest.mark.parametrize("escalate", [None, "model=only"])
def test_resume_and_retry_follow_the_recorded_order(daemon, escalate):
    with maxwell.connect_sync(daemon.state) as node:
        options = {"tasks": "tasks.csv", "parallel": 1, "escalate": escalate}
        batch = node.submit(LOGGING, shuffle=4, tasks_max=2, **options)
        progress = batch.wait().batch
        assert new_runs() == ORDER[:2]
        pilot = [task.values["id"] for task in batch.tasks() if progress.is_in_pilot(task.index)]
        assert pilot == sorted(ORDER[:2])
        batch.retry(task="c")
        batch.wait()
        assert new_runs() == "c"
        batch.resume(tasks_max=3)
        batch.wait()
        assert new_runs() == ORDER[2]
        batch.resume(tasks=[{"id": "f", "answer": "x"}])
        batch.wait()
        assert new_runs() == ORDER[3:] + "f"
        assert [task.result.score == "solved" for task in batch.tasks()] == [
            task != "c" for task in "abcdef"
        ]


def test_wait_applies_the_stored_threshold_or_its_own(daemon):
    def wait(*words):
        return cli("wait", "--node", daemon.state, *words).code

    with maxwell.connect_sync(daemon.state) as node:
        kept = node.submit(LOGGING, tasks="tasks.csv", solved_min="80%").wait().name
        plain = node.submit(LOGGING, tasks="tasks.csv").wait().name
        single = node.submit(["true"]).wait().name
    assert (wait(kept), wait(kept, "--solved-min=80.000000001%")) == (0, 1)
    assert (wait(plain), wait(plain, "--solved-min=80%")) == (1, 0)
    assert wait(plain, single, "--solved-min=80%") not in (0, 1, 75)


def test_every_value_must_reach_the_share_without_extra_tries(daemon):
    command = ["sh", "-c", 'test -e repaired || test "$0" != bad/a', "{model}/{id}"]
    with maxwell.connect_sync(daemon.state) as node:
        vary = {"model": ["good", "bad"]}
        batch = node.submit(command, tasks="tasks.csv", vary=vary, repeat=2, solved_min="90%")
        batch.wait()
        Path("repaired").touch()
        batch.retry()
        assert batch.wait().batch.succeeded == 20
        missed = batch.threshold()
        assert (missed.exit_code, missed.values) == (1, {"model": "bad"})
        assert (missed.solved, missed.unscored, missed.runs) == (8, 0, 10)
        assert batch.threshold("80%").outcome == "reached"


def test_unscored_tasks_leave_the_threshold_open(daemon):
    flags = ("--node", daemon.state, "--name=undecided", "--tasks=tasks.csv", "--parallel=1")
    stopped = cli(
        "submit", *flags, "--failures-max=1", "--solved-min=80%", "--wait", "--", *LOGGING
    )
    assert stopped.code == 75
    assert "--solved-min 80% is open: 2 of 5 tasks solved (40%), and 2 unscored" in stopped.err
    codes = [
        cli("wait", "undecided", "--node", daemon.state, f"--solved-min={share}%").code
        for share in (40, 41, 80, 81)
    ]
    assert codes == [0, 75, 75, 1]
    assert cli("resume", "undecided", "--node", daemon.state, "--wait").code == 0


def test_options_through_plain_http(daemon):
    rows = [[task, answer, n] for task, answer in zip("abcde", "xxyxx", strict=True) for n in "12"]
    body = {
        "process": {"name": "by-http", "command": ["/bin/sh", *LOGGING[1:]], "parallel": 1},
        "folder": str(Path.cwd()),
        "tasks": {"columns": ["id", "answer", "repetition"], "rows": rows, "repeat": 2},
        "shuffle": 4,
        "solved_min": "81%",
    }
    with maxwell.connect_sync(daemon.state) as node:
        transport = httpx.HTTPTransport(uds=node.address.socket)
    with httpx.Client(transport=transport, base_url="http://node/v1", timeout=None) as client:
        assert client.post("/processes", json=body).is_success
        assert client.get("/processes/by-http/wait").json()["batch"]["shuffle"]["seed"] == 4
        assert client.get("/processes/by-http/threshold").json()["outcome"] == "missed"
        lower = client.get("/processes/by-http/threshold", params={"solved_min": "80%"})
        assert lower.json()["exit_code"] == 0
        assert client.get("/processes/by-http/threshold?solved_min=80").status_code == 400
    assert new_runs() == "".join(2 * task for task in ORDER)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"tasks": "tasks.csv", "repeat": 0}, "repeat: expected a number from 1"),
        ({"tasks": "tasks.csv", "repeat": 10**9}, "repeat: expected a number from 1"),
        ({"tasks": [{"repetition": "1"}], "repeat": 2}, "the list already has"),
        ({"tasks": "tasks.csv", "shuffle": -1}, "shuffle: the seed must be from 0"),
        ({"tasks": "tasks.csv", "solved_min": "0.8"}, "expected a percentage"),
        ({"tasks": "tasks.csv", "solved_min": "100.1%"}, "expected a percentage"),
        ({"count": 2, "repeat": 2}, "repeat: requires tasks"),
        ({"shuffle": 0}, "shuffle: requires a batch"),
        ({"solved_min": "1%"}, "solved_min: requires a batch"),
    ],
)
def test_invalid_option_is_refused(daemon, options, problem):
    with maxwell.connect_sync(daemon.state) as node, pytest.raises(ConfigError, match=problem):
        node.submit(["true"], **options)
