"""`maxwell run --tasks`, and the commands that open its run directory."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

from maxwell.cli.commands.why import _newest_run
from support.program import (
    HANG_S,
    REPOSITORY,
    assert_refused,
    await_true,
    is_running,
    maxwell,
    script_processes,
    started,
)
from support.scripted import Reply, ScriptedProvider

KEY = "sk-fake-0123456789abcdef"
AGENT = ["--", sys.executable, str(REPOSITORY / "examples/agents/researcher.py"), "{task}"]
RUN = ["run", "--tasks", "tasks.txt", "--name", "quiz"]


class Quiz(ScriptedProvider):
    """Holds its reply to the question `slow` until the test releases it."""

    @property
    def questions(self):
        calls = [seen for seen in self.seen if seen.path.endswith("/chat/completions")]
        return [call.json["messages"][0]["content"] for call in calls]

    def answer(self, seen):
        if not seen.path.endswith("/chat/completions"):
            return Reply({}, 404)
        question = seen.json["messages"][0]["content"]
        if question == "slow":
            self.released.wait(HANG_S)
        choice = {"message": {"content": f"re: {question}"}, "finish_reason": "stop"}
        usage = {"prompt_tokens": 100, "completion_tokens": 100}
        return Reply({"choices": [choice], "usage": usage})


@pytest.fixture
def provider():
    with Quiz() as server:
        yield server


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/tasks.txt").write_text("first\nslow\nlast\n")
    return tmp_path / "work"


def assert_no_access_to_keys(work):
    for path in work.rglob("*"):
        assert not path.is_socket()
        assert not (path.is_file() and KEY.encode() in path.read_bytes()), path


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["interrupt", "two interrupts", "kill"])
def test_interrupted_run_is_inspected_for_free_and_continued(work, provider, ending):
    env = {
        "PATH": os.defpath,
        "HOME": str(work.parent),
        "PYTHONPATH": str(REPOSITORY / "python"),
        "OPENAI_API_KEY": KEY,
        "OPENAI_BASE_URL": f"{provider.url}/v1",
    }
    program, log = [sys.executable, "-m", "maxwell"], work.parent / "stderr"

    def ask(line):
        words = [*program, *shlex.split(line)]
        return subprocess.check_output(words, cwd=work, env=env, text=True, timeout=HANG_S)

    flags = ["--parallel=1", "--total-spend-max=5USD", "--restart=lost", "--out=my run"]
    with (
        log.open("wb") as errors,
        subprocess.Popen([*program, *RUN, *flags, *AGENT], cwd=work, env=env, stderr=errors) as run,
    ):
        try:
            await_true("the second call", lambda: "slow" in provider.questions)
            assert_no_access_to_keys(work)
            assert ask("logs quiz-1 --run 'my run'") == "re: first\n"
            (agent,) = script_processes(run.pid, b"researcher.py")
            if ending != "kill":
                run.send_signal(signal.SIGINT)
                await_true("the notice", lambda: "Ctrl-C" in log.read_text())
                provider.released.set() if ending == "interrupt" else run.send_signal(signal.SIGINT)
                assert run.wait(HANG_S) in (130, -signal.SIGINT)
        finally:
            run.kill()
    assert_no_access_to_keys(work)
    await_true("the agent has exited", lambda: not is_running(agent))
    provider.released.set()
    rows = json.loads(ask("report --run 'my run' --json"))
    assert [row["outcome"] == "succeeded" for row in rows] == [True, False, False]
    assert rows[1]["cost_microusd"]
    assert not rows[1]["unconfirmed_microusd"]
    (hint,) = re.findall(r"`maxwell (resume [^`]*)`", ask("why quiz --run 'my run'"))
    assert provider.questions == ["first", "slow"]
    assert_no_access_to_keys(work)
    ask(hint)
    assert provider.questions == ["first", "slow", "last"]  # The kept reply is reused.
    assert len(ask("calls quiz --run 'my run' --json").splitlines()) == 4
    assert (work / "my run/results.csv").read_text().count("succeeded") == 3
    assert_no_access_to_keys(work)


@pytest.mark.slow
def test_latest_run_is_the_default_and_is_never_replaced(work):
    assert maxwell(*RUN, "--", "echo", "{task}", cwd=work).code == 0
    again = maxwell(*RUN, "--out", "runs/quiz-1", "--", "true", cwd=work)
    assert_refused(again, 2, "already holds a batch")
    assert maxwell("logs", "quiz-3", cwd=work).out == b"last\n"
    assert maxwell("audit", "runs/quiz-1", cwd=work).code == 0


def test_own_file_named_batch_json_is_not_a_run(work, monkeypatch):
    monkeypatch.chdir(work)
    (work / "batch.json").write_text("[]")
    assert _newest_run() is None


@pytest.mark.slow
def test_batch_that_the_node_rejects_leaves_no_run(work):
    assert_refused(maxwell(*RUN, "--", "{task}", cwd=work), 2, "placeholders")
    assert not list(work.glob("runs/*"))


def test_node_options_are_checked_before_the_node_starts(work):
    assert_refused(maxwell(*RUN, "--power=3x", "--", "true", cwd=work), 2, "MX1005")


@pytest.mark.parametrize("flag", ["--budget=5J", "--seed=1", "--node=x", "--restart=always"])
def test_options_that_do_not_apply_are_rejected_by_name(work, flag):
    assert_refused(maxwell(*RUN, flag, "--", "true", cwd=work), 2, flag.partition("=")[0])


@pytest.mark.slow
def test_name_defaults_to_the_only_batch_or_job_of_a_run(work):
    maxwell(*RUN, "--out=batch", "--tasks-max=1", "--", "test", "-e", "ready", cwd=work)
    (work / "ready").touch()
    assert "2 succeeded" in maxwell("resume", "--run=batch", cwd=work).err
    assert maxwell("retry", "--run=batch", cwd=work).code == 0
    assert maxwell("why", "--run=batch", cwd=work).out.startswith(b"quiz")
    maxwell("run", "--out=job", "--", "true", cwd=work)
    assert "recorded for true" in maxwell("calls", "--run=job", cwd=work).err


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_interrupted_escalation_repeats_no_solved_task_and_skips_no_step(work, number):
    script = (
        "echo $0-$1 | tee -a log; [ $0-$1 != slow-b ] || [ -e hung ] || { touch hung; sleep 600; }"
    )
    flags = ["--parallel=1", "--escalate=model=a,b,c", "--judge=grep -qE 'st-a|-c'"]
    with started(*RUN, *flags, "--", "sh", "-c", script, "{task}", "{model}", cwd=work) as run:
        await_true("the second step", (work / "hung").exists, while_runs=run)
        run.send_signal(number)
        run.wait(HANG_S)
    assert maxwell("retry", "quiz", "--run=runs/quiz-1", cwd=work).code == 0
    attempts = (work / "log").read_text().split()
    assert attempts == ["first-a", "slow-a", "last-a", "slow-b", "slow-b", "slow-c"]
    assert maxwell("logs", "quiz-2", "--attempt=1", cwd=work).out == b"slow-a\n"
