"""Forked supervisors isolate jobs from each other and leave no orphans."""

import errno
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from maxwell.runtimes.command.fork_client import ForkClient
from maxwell.runtimes.command.handle import NO_CEILING_NS
from maxwell.runtimes.command.process_tree import stat_fields
from support.program import await_true, environment, is_running
from support.runtimes.command.meters import AVAILABLE_METERS
from support.runtimes.command.users import as_nobody

DAEMONISE = "setsid sleep 100 & echo $! $PPID; wait"
OWNER = f"""
import os, time
from maxwell.runtimes.command.fork_client import ForkClient
client = ForkClient()
job = client.spawn("/", 0)
job.prepare(["sh", "-c", {DAEMONISE!r}], is_held=True)
job.allow(1 << 62, 0)
while not (output := [report[2] for report in job.read() if report[0] == "output"]):
    pass
os.write(1, output[0])
time.sleep(100)
"""


class Output:
    """A job's standard output."""

    def __init__(self, job):
        self._job = job

    def readline(self):
        text = b""
        while b"\n" not in text:
            assert not self._job.closed
            text += self._next()
        return text.decode()

    def read(self):
        chunks = []
        while not self._job.closed:
            chunks.append(self._next())
        return b"".join(chunks).decode()

    def _next(self):
        return b"".join(report[2] for report in self._job.read() if report[:2] == ("output", 1))


@pytest.fixture(params=AVAILABLE_METERS)
def meter(request, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", request.param)
    return request.param


@pytest.fixture
def start():
    """Starts a shell script; returns its supervisor and its standard output."""
    with ExitStack() as stack, open(os.devnull) as stdin:
        client = ForkClient()
        stack.callback(client.close)

        def start(script, cwd="/", umask=None, **variables):
            job = client.spawn(cwd, stdin.fileno())
            stack.callback(job.close)
            job.prepare(["sh", "-c", script], environ=variables, umask=umask, is_held=True)
            while not any(report[0] == "ready" for report in job.read()):
                assert not job.closed
            job.allow(NO_CEILING_NS, 0)
            return job, Output(job)

        yield start


def read_pids(output):
    """Returns the PIDs of the job's detached child, its supervisor and the fork server."""
    child, supervisor = map(int, output.readline().split())
    return child, supervisor, int(stat_fields(supervisor)[1])


def test_engine_jobs_and_supervisors_have_separate_sessions(start):
    """Autogroup scheduling divides CPU time between sessions, so no job can starve the others."""
    _, output = start("echo $$ $PPID; sleep 100")
    job, supervisor = map(int, output.readline().split())
    await_true("the supervisor has its own session", lambda: os.getsid(supervisor) == supervisor)
    assert os.getsid(job) not in {os.getsid(0), supervisor}


def test_jobs_share_no_state(start, tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "fake-secret")
    script = "env; umask; pwd; cat /proc/$PPID/environ"
    before = start(script)[1].read()
    start("sleep 100", cwd=str(tmp_path), umask=0o777, TOKEN="fake-secret")
    assert start(script)[1].read() == before
    assert "fake-secret" not in before
    assert start("ls /proc/$$/fd; true")[1].read().split() == ["0", "1", "2"]


def test_large_settings_and_output_span_many_packets(start):
    variables = {f"V{index}": str(index) * 100_000 for index in range(4)}
    _, output = start('printf %s "$V0" "$V1" "$V2" "$V3"', **variables)
    assert output.read() == "".join(variables.values())


def test_job_is_killed_while_nobody_reads_its_output(start):
    job, output = start("echo $$; exec yes")
    pid = int(output.readline().split()[0])
    await_true("the job is blocked", lambda: stat_fields(pid)[0] == b"S")
    job.kill()
    await_true("the job has exited", lambda: not is_running(pid))


def test_text_that_the_locale_cannot_encode_is_passed_as_utf8(start, monkeypatch):
    monkeypatch.setattr(os, "fsencode", lambda text: text.encode("ascii", "surrogateescape"))
    _, output = start('echo 日本 "$A" "$B"', A="語", B="\udcc3\udca9")
    assert output.read() == "日本 語 é\n"


def test_argument_with_a_null_byte_is_rejected():
    client = ForkClient()
    with ExitStack() as stack, open(os.devnull) as stdin:
        stack.callback(client.close)
        job = client.spawn("/", stdin.fileno())
        stack.callback(job.close)
        job.prepare(["echo", "a\0b"], is_held=True)
        assert job.read() == [("failed", errno.EINVAL)]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_unprivileged_supervisor_sleeps_without_a_cgroup(monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", "process-group")

    def supervise():
        with closing(ForkClient()) as client, closing(client.spawn("/", 0)) as job:
            job.prepare(["/bin/sleep", "100"], is_held=True)
            job.allow(NO_CEILING_NS, 0)
            while not (job.is_asleep or job.closed):
                job.read()
            return job.is_asleep

    assert as_nobody(supervise) is True


def test_supervisor_crash_kills_only_its_job(meter, start):
    bystander, *_ = read_pids(start(DAEMONISE)[1])
    job, output = start(DAEMONISE)
    child, supervisor, _ = read_pids(output)
    os.kill(supervisor, signal.SIGKILL)
    job.close()
    assert not is_running(child)
    assert is_running(bystander)


def test_cleanup_finds_a_child_whose_parent_exits_meanwhile(start, monkeypatch):
    """The main process dies with its supervisor, which moves its child during the server's scan."""
    monkeypatch.setenv("MAXWELL_METER", "process-group")
    for _ in range(100):
        job, output = start(DAEMONISE)
        child, supervisor, _ = read_pids(output)
        os.kill(supervisor, signal.SIGKILL)
        job.close()
        assert not is_running(child)


def test_jobs_survive_a_server_crash(meter, start):
    job, output = start(DAEMONISE)
    child, supervisor, server = read_pids(output)
    os.kill(server, signal.SIGKILL)
    await_true("the server has exited", lambda: not is_running(server))
    assert start("echo restarted")[1].read() == "restarted\n"
    assert is_running(child)
    if meter != "process-group":  # Only a cgroup tracks the orphans of both.
        os.kill(supervisor, signal.SIGKILL)
    job.close()
    assert not is_running(child)


@pytest.mark.parametrize("also_killed", [None, "supervisor", "server"])
def test_nothing_outlives_maxwell(meter, also_killed):
    with subprocess.Popen(
        [sys.executable, "-c", OWNER],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env=environment() | {"MAXWELL_METER": meter},
    ) as owner:
        _, supervisor, server = pids = read_pids(owner.stdout)
        if also_killed:
            os.kill(server if also_killed == "server" else supervisor, signal.SIGKILL)
        owner.kill()
    await_true("all processes have exited", lambda: not any(map(is_running, pids)))


def test_finished_and_rejected_jobs_leak_no_descriptors(start):
    *_, server = read_pids(start(DAEMONISE)[1])

    def count(pid):
        return len(list(Path(f"/proc/{pid}/fd").iterdir()))

    own_before, server_before = count("self"), count(server)
    with pytest.raises(FileNotFoundError):
        start("true", cwd="/no/such/directory")
    assert count("self") <= own_before
    for _ in range(10):
        start("true")[0].close()
    await_true("the server has closed the sockets", lambda: count(server) <= server_before)
