"""The private node of a killed `maxwell run --tasks` bills its last replies, and then stops.

Of four tasks, the first is solved, two wait for replies that the provider holds, one of them
streamed, and the last is queued. The provider's invoice is the reference for the bill.
"""

import csv
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from maxwell.batch.runs.batch_run import BatchRun
from maxwell.client.temporary_node import STOP_TIMEOUT_S
from maxwell.errors import ConfigError
from maxwell.records.batch_run import BatchRunFile
from maxwell.records.run_directory import RunDirectory
from support.program import (
    CODE,
    HANG_S,
    assert_no_traceback,
    await_true,
    children_of,
    descendants,
    environment,
    is_running,
    script_processes,
)
from support.provider import KEYS, serving

TASKS = "id,hold,stream\ndone,0,0\nplain,1,0\nstreamed,1,1\nqueued,0,0\n"
AGENT = """
import json, os, signal, sys, urllib.request

signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # This must not count as a wrong answer.
message = {"role": "user", "content": f"[[hold={sys.argv[1]}]]"}
body = {"model": "gpt-4.1", "messages": [message], "stream": sys.argv[2] == "1"}
key = os.environ["OPENAI_API_KEY"]
headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
print("right")
"""
WAITING = "waiting for the node"


class User:
    """Runs commands in one directory, each in a session of its own, with only fake keys."""

    def __init__(self, stack, directory):
        self.stack = stack
        self.directory = directory
        self.states = Path(tempfile.mkdtemp(dir="/tmp"))  # Short enough for a node's socket.
        stack.callback(shutil.rmtree, self.states, ignore_errors=True)
        self.provider = stack.enter_context(serving())
        kept = ("PATH", "HOME", "LANG", "LC_", "LD_", "SSL_", "PYTHON", "MAXWELL_")
        self.env = {name: value for name, value in environment().items() if name.startswith(kept)}
        self.env |= self.provider.environ("openai") | {"XDG_STATE_HOME": str(self.states)}
        (directory / "tasks.csv").write_text(TASKS)
        (directory / "work").mkdir()
        (directory / "work/agent.py").write_text(AGENT)

    def start(self, line):
        with tempfile.NamedTemporaryFile(dir=self.directory, delete=False) as errors:
            child = subprocess.Popen(
                [sys.executable, "-c", CODE, *shlex.split(line)],
                cwd=self.directory,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                start_new_session=True,
            )
        child.errors = Path(errors.name).read_text
        self.stack.enter_context(child)
        self.stack.callback(child.kill)
        return child

    def start_run(self, flags=""):
        """Returns the run once the provider holds both replies."""
        python = "python3" if "--vm" in flags else shlex.quote(sys.executable)
        run = self.start(
            "run --name e --out out --tasks tasks.csv --workdir work --parallel 2 "
            f"--total-spend-max 3USD --judge 'grep -q right' {flags} "
            f"-- {python} agent.py {{hold}} {{stream}}"
        )
        await_true("three calls", lambda: len(self.provider.invoice.lines) == 3, while_runs=run)
        return run

    def start_waiting(self, line, note=WAITING):
        child = self.start(line)
        await_true("the note", lambda: note in child.errors(), while_runs=child)
        return child

    def results(self):
        with (self.directory / "out/results.csv").open(encoding="utf-8-sig") as file:
            return list(csv.DictReader(file))

    def report(self):
        return json.loads(output_of(self.start("report --run out --json")))

    def assert_billed_as_invoiced(self, rows):
        assert sum(row["cost_microusd"] for row in rows) == self.provider.invoice.total_microusd
        assert not any(row["unconfirmed_microusd"] for row in rows)

    def assert_no_key_is_stored(self):
        for path in (*self.states.rglob("*"), *self.directory.rglob("*")):
            assert not (path.is_file() and KEYS["openai"].encode() in path.read_bytes()), path


@pytest.fixture
def user(tmp_path):
    with ExitStack() as stack:
        yield User(stack, tmp_path)


def output_of(child):
    out, _ = child.communicate(timeout=HANG_S)
    assert child.returncode == 0, child.errors()
    return out


def await_exits(pids):
    await_true("the processes have exited", lambda: not any(map(is_running, pids)))


def end(run, signals):
    """Signals a run's process group, as a terminal does, and waits for its exit."""
    for number in signals[:-1]:
        os.killpg(run.pid, number)
        await_true("the notice", lambda: "Ctrl-C" in run.errors(), while_runs=run)
    os.killpg(run.pid, signals[-1])
    run.wait(HANG_S)
    assert_no_traceback(run.errors())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "signals"),
    [
        pytest.param("", [signal.SIGKILL], id="kill"),
        pytest.param("--confine", [signal.SIGINT] * 2, id="confined"),
        pytest.param("--confine", [signal.SIGKILL], id="confined-kill"),
        pytest.param("--restart lost", [signal.SIGHUP] * 2, id="hangup"),
        pytest.param("--vm", [signal.SIGKILL], id="vm"),
    ],
)
def test_killed_run_is_billed_as_invoiced(user, request, flags, signals):
    if flags == "--vm":
        request.getfixturevalue("vm_environment")
    run = user.start_run(flags)
    processes = descendants(run.pid)
    running = script_processes(run.pid, b"agent.py")
    assert running or flags == "--vm"
    end(run, signals)
    report = user.start_waiting("report --run out --json")
    await_exits(running)
    user.provider.release.set()

    rows = json.loads(output_of(report))
    user.assert_billed_as_invoiced(rows)
    assert [row["score"] for row in rows] == ["solved", "unscored", "unscored", "unscored"]
    assert len(user.provider.invoice.lines) == 3
    await_exits(processes)
    user.assert_no_key_is_stored()


@pytest.mark.slow
def test_node_outwaits_its_shutdown_timeouts_and_erases_its_keys_unattended(user):
    run = user.start_run()
    processes = descendants(run.pid)
    end(run, [signal.SIGKILL])
    time.sleep(STOP_TIMEOUT_S + 5)  # The real clock is the subject.
    user.provider.release.set()
    await_exits(processes)
    user.assert_no_key_is_stored()
    user.assert_billed_as_invoiced(user.report())


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
def test_resume_waits_for_the_last_replies(user, number):
    run = user.start_run()
    refused = user.start("retry e --run out")
    assert (refused.wait(HANG_S), "MX1018" in refused.errors()) == (2, True)
    running = script_processes(run.pid, b"agent.py")
    assert running
    run.send_signal(number)
    await_exits(running)
    why = user.start_waiting("why e --run out")
    resume = user.start_waiting("resume e --run out")
    assert not children_of(resume.pid, b"local_node_main")
    user.provider.release.set()

    assert "unconfirmed" not in output_of(why)
    output_of(resume)
    assert [row["solved_without_extra_tries"] for row in user.results()] == ["1"] * 4
    assert len(user.provider.invoice.lines) == 4  # The last replies are reused.
    user.assert_billed_as_invoiced(user.report())


def test_run_that_was_killed_before_its_batch_started_frees_its_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    run_dir = RunDirectory(tmp_path / "out")
    run_dir.path.mkdir()
    file = BatchRunFile("e", node_id=secrets.token_hex(6))
    run_dir.batch.write_bytes(msgspec.json.encode(file))
    run_dir.node.mkdir()
    with pytest.raises(ConfigError, match="before its batch started"), BatchRun(run_dir).running():
        pass
    assert not list(run_dir.path.iterdir())


@pytest.mark.slow
def test_advised_signal_skips_the_wait(user):
    run = user.start_run()
    end(run, [signal.SIGKILL])
    report = user.start_waiting("report --run out --json")
    (pid,) = re.findall(r"`kill -INT (\d+)`", report.errors())
    os.kill(int(pid), signal.SIGINT)
    rows = json.loads(output_of(report))
    assert [bool(row["unconfirmed_microusd"]) for row in rows] == [False, True, True, False]
    user.assert_no_key_is_stored()


@pytest.mark.slow
def test_streams_are_closed_at_a_provider_that_then_stops_billing(user):
    (user.directory / "tasks.csv").write_text(TASKS.replace("plain,1,0", "second,1,1"))
    user.env["MAXWELL_GATEWAY_CANCEL"] = "openai"
    end(user.start_run(), [signal.SIGKILL])
    rows = user.report()
    assert [bool(row["cost_microusd"]) for row in rows] == [True, True, True, False]
    assert not any(row["unconfirmed_microusd"] for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_attempt_whose_judge_was_interrupted_is_not_paid_for_again(user, number):
    (user.directory / "tasks.csv").write_text("id\na\n")
    judge = "[ -e seen ] || { trap 'exit 1' INT TERM; touch seen; sleep 600; }; grep -q right"
    words = shlex.join(["--judge", judge, "--", sys.executable, "work/agent.py", "0", "0"])
    run = user.start(f"run --name e --out out --tasks tasks.csv {words}")
    await_true("the judge", (user.directory / "seen").exists, while_runs=run)
    end(run, [number])
    output_of(user.start("resume e --run out"))
    assert [row["score"] for row in user.results()] == ["solved"]
    assert len(user.provider.invoice.lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize("total", ["3USD", "0.60USD"])
def test_hint_after_a_crash_of_the_node_finishes_the_run(user, total):
    run = user.start_run(f"--total-spend-max {total}")
    (node,) = children_of(run.pid, b"local_node_main")
    os.kill(node, signal.SIGKILL)
    assert run.wait(HANG_S) != 0
    assert "`maxwell why e --run out`" in run.errors()
    (hint,) = re.findall(r"`maxwell (resume [^`]*)`", output_of(user.start("why e --run out")))
    resume = user.start_waiting(hint, "waiting for the last model replies")
    user.provider.release.set()
    output_of(resume)
    rows = user.report()
    assert [row["score"] for row in rows] == ["solved"] * 4
    user.assert_billed_as_invoiced(rows)
    user.assert_no_key_is_stored()
