"""An answer whose code never ends or fails is unsolved, and every report says why."""

import csv
import sys
import time

import pytest

import maxwell
from maxwell.batch.views.explanation import progress_line
from support.conformance.deployment import cli
from support.program import HANG_S

REASON = "its judge reached the {} limit twice"
AGENT = 'case $0$1 in weakb) echo "while sleep 1; do :; done";; *) echo true;; esac'
HOARDER = f"{sys.executable} -c 'import signal; held = b\"x\" * (256 << 20); signal.pause()'"


def test_comparison_counts_it_and_a_new_judge_can_accept_it(tmp_path):
    (tmp_path / "tasks.csv").write_text("id\na\nb\n")
    options = ["--out=out", "--tasks=tasks.csv", "--vary=model=weak,strong", "--judge-timeout=2s"]
    command = ["sh", "-c", AGENT, "{model}", "{id}"]
    done = cli("run", *options, "--judge=sh", "--", *command, cwd=tmp_path)
    reason = REASON.format("time")
    assert "3 solved, 1 unsolved, 0 unscored" in done.err
    assert reason in done.err
    assert "--judge-timeout TIME" in done.err
    assert ["weak", "1/2"] in [line.split()[1:3] for line in done.err.splitlines()]

    with open(tmp_path / "out/results.csv", encoding="utf-8-sig") as file:
        (row,) = (row for row in csv.DictReader(file) if row["score"] != "solved")
    assert (row["score"], row["cause"], reason in row["reason"]) == (
        "unsolved",
        "wrong_answer",
        True,
    )
    why = cli("why", row["name"], "-v", "--run=out", cwd=tmp_path).out.decode()
    assert why.startswith(f"{row['name']}: unsolved ({reason}")
    assert f"{row['name']}: unsolved\n  {reason}" in why
    assert "crashed" not in why
    assert "no verdict" not in why

    assert cli("resume", "--run=out", "--judge=true", cwd=tmp_path).code == 0


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_memory_limit_counts_although_the_judge_finishes_only_later(
    kind, shared_deployment, tmp_path
):
    with maxwell.connect_sync(shared_deployment(kind).home.state) as node:
        batch = node.submit(
            ["echo", "{task}"],
            tasks=[HOARDER, "true"],
            judge="sh",
            memory_max="128MiB",
            parallel=1,
            cwd=tmp_path,
            carry=kind == "cluster",
        )
        batch.wait()
        results = [task.result for task in batch.tasks()]
    assert [result.score for result in results] == ["unsolved", "solved"]
    assert REASON.format("memory") in results[0].reason


def test_answer_that_prints_for_ever_is_kept_and_paid_for_once(tmp_path):
    noisy = "head -c 40000000 /dev/zero; sleep 600"
    (tmp_path / "tasks.csv").write_text(f"code\ntrue\n{noisy}\n")
    options = ["--out=out", "--tasks=tasks.csv", "--judge=sh", "--judge-timeout=5s"]
    done = cli("run", *options, "--", "echo", "{code}", cwd=tmp_path)
    assert "1 solved, 1 unsolved, 0 unscored" in done.err
    _, row = maxwell.open_run(tmp_path / "out").rows()
    assert (row["attempts"], row["job_output"]) == (1, f"{noisy}\n")


def test_exception_in_an_answer_is_unsolved_and_named(tmp_path):
    (tmp_path / "tasks.csv").write_text("code\npass\nraise ValueError\n")
    judge = f"--judge={sys.executable} -"
    done = cli("run", "--tasks=tasks.csv", judge, "--", "echo", "{code}", cwd=tmp_path)
    assert "1 solved, 1 unsolved" in done.err
    assert "ValueError" in done.err


@pytest.mark.parametrize("runner", ["agent", "judge"])
def test_default_budget_makes_endless_code_unsolved(tmp_path, runner):
    (tmp_path / "tasks.csv").write_text("code\ntrue\nwhile :; do :; done\n")
    agent = ["sh", "-c", 'eval "$MAXWELL_TASK_CODE"'] if runner == "agent" else ["echo", "{code}"]
    environ = {"MAXWELL_CORE_POWER": "5000W"}
    done = cli(
        "run", "--tasks=tasks.csv", "--judge=sh", "--", *agent, cwd=tmp_path, environ=environ
    )
    assert "1 solved, 1 unsolved, 0 unscored" in done.err


def test_more_time_for_the_judge_scores_the_answers_again(tmp_path):
    (tmp_path / "tasks.csv").write_text("code\ntrue\n[ -e go ] || sleep 600\n")
    options = ["--out=out", "--tasks=tasks.csv", "--judge=sh", "--judge-timeout=2s"]
    done = cli("run", *options, "--", "echo", "{code}", cwd=tmp_path)
    assert "1 solved, 1 unsolved" in done.err
    (tmp_path / "go").touch()
    assert "2 solved" in cli("resume", "--run=out", "--judge-timeout=1min", cwd=tmp_path).err


def test_progress_says_that_the_batch_waits_for_a_judge(shared_deployment, tmp_path):
    with maxwell.connect_sync(shared_deployment("node").home.state) as node:
        batch = node.submit(
            ["echo", "{task}"], tasks=["true", "sleep 600"], judge="sh", cwd=tmp_path, name="held"
        )
        deadline_s = time.monotonic() + HANG_S
        expected = "held: 1 of 2 done, 1 active (1 waiting for a judge)"
        while (line := progress_line(batch.info())) != expected:
            assert time.monotonic() < deadline_s, line
            time.sleep(0.1)
        batch.kill()
