"""`--restart on-failure`, and logs across rotation and restarts."""

from __future__ import annotations

import asyncio
import signal

import pytest

import maxwell
from maxwell.cluster.node_api_models import drain
from maxwell.errors import MaxwellError
from support.conformance.deployment import cli
from support.conformance.job import toml_table
from support.conformance.modes import DAEMON_MODES
from support.program import await_true

on_daemons = pytest.mark.parametrize("mode_name", DAEMON_MODES)
FLOOD = "seq 3000000; echo FATAL; exit 3"


def counting(mode, script):
    """Returns a command that prints its attempt number, `$n`, and then runs `script`."""
    (mode.root / "job").mkdir(exist_ok=True)
    count = mode.root / "count"
    return ["sh", "-c", f"echo >> {count}; n=$(wc -l < {count}); echo run $n; {script}"]


def submit(client, mode, script, **terms):
    terms = {"restart": "on-failure", "funds": "1kJ", "carry": True} | terms
    return client.submit(counting(mode, script), cwd=mode.root / "job", **terms)


def await_output(job, line):
    def has_printed():
        try:
            return line in list(job.logs(follow=False))
        except MaxwellError:  # The job's node is restarting.
            return False

    await_true(f"the job prints {line!r}", has_printed)


@pytest.fixture
def client(mode):
    with maxwell.connect_sync(mode.home.state) as node:
        yield node


@pytest.mark.tier("test", cases=["node"])
@on_daemons
def test_submit_wait_prints_every_attempt_and_returns_the_last_status(mode, client):
    flags = ("--name", "flaky", "--wait", "--carry", "--restart", "on-failure")
    command = counting(mode, "test $n = 3")
    done = cli("submit", "--node", mode.home.state, *flags, "--", *command, cwd=mode.root / "job")
    assert (done.code, done.out) == (0, b"run 1\nrun 2\nrun 3\n"), done.err
    assert "restarted: attempt 3" in done.err
    assert client.process("flaky").info().restarts == 2
    assert mode.home.request("logs", "flaky", "--previous") == "run 2\n"
    assert list(client.process("flaky").logs()) == ["run 3"]


@on_daemons
@pytest.mark.parametrize(("script", "retries"), [("exit 7", 0), ("exit 7", 2), ("kill -9 $$", 1)])
def test_retries_are_limited(mode, client, script, retries):
    job = submit(client, mode, script, retries=retries)
    assert job.wait().restarts == retries
    assert job.returncode in (7, 137)
    assert job.communicate()[0].count(b"run") == retries + 1


@on_daemons
def test_killed_and_bankrupt_jobs_are_not_retried(mode, client):
    job = submit(client, mode, "exec sleep 60")
    await_output(job, "run 1")
    job.kill()
    assert (job.wait().outcome, job.wait().restarts) == ("killed", 0)
    with pytest.raises(MaxwellError, match="has no previous attempt"):
        list(job.logs(previous=True))
    broke = client.submit("samples:spin.wasm", funds="0.2J", restart="on-failure").wait()
    assert (broke.outcome, broke.restarts) == ("bankrupt", 0)
    other_log = f"/v1/processes/{broke.name}/logs?pid={job.wait().pid}"
    with pytest.raises(MaxwellError, match="no recent attempt"), client.opened("GET", other_log):
        pass


@on_daemons
def test_follow_continues_across_restarts(mode, client):
    gate = mode.root / "gate"
    job = submit(client, mode, f"until test -e {gate}$n; do sleep .05; done", restart="always")
    lines = job.logs()
    assert next(lines) == "run 1"
    (mode.root / "gate1").touch()
    assert [next(lines), next(lines)] == ["restarted: attempt 2", "run 2"]

    async def previous():
        async with maxwell.connect(mode.worker.state) as node:
            return [line async for line in node.process(job.name).logs(previous=True)]

    assert asyncio.run(previous()) == ["run 1"]
    job.kill()
    assert list(lines) == []


@on_daemons
def test_log_keeps_the_newest_output(mode, client):
    job = submit(client, mode, FLOOD, restart="never")
    job.wait()
    (_, note), *frames = job.output()
    output = b"".join(data for _, data in frames)
    assert note.startswith(b"log rotated")
    assert output.endswith(b"3000000\nFATAL\n")
    assert 7 << 20 < len(output) < 17 << 20


def test_fleet_keeps_the_newest_output_and_rejects_previous(tmp_path):
    process = {"name": "j", "command": ["sh", "-c", FLOOD], "funds": "1kJ"}
    (tmp_path / "fleet.toml").write_text(toml_table("[[process]]", process))
    cli("run", "fleet.toml", "--out", "out", "--cells", "1", cwd=tmp_path)
    assert b"3000000\nFATAL\n" in (tmp_path / "out/output/j.stdout").read_bytes()[-100:]
    assert "--previous requires" in cli("logs", "j", "-p", "--run", tmp_path / "out").err


@pytest.mark.parametrize("mode_name", ["node", "cluster"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_retry_count_survives_a_daemon_restart(private_mode, number):
    mode = private_mode()
    with maxwell.connect_sync(mode.home.state) as client:
        job = submit(client, mode, "test $n = 2 && exec sleep 60; exit 1", retries=2)
        await_output(job, "run 2")
    mode.worker.restart(number)
    with maxwell.connect_sync(mode.home.state) as client:
        job = client.process(job.name)
        last = job.wait()
        assert (last.exit_code, last.restarts, last.attempts.failures) == (1, 3, 2)
        assert job.communicate()[0] == b"run 1\nrun 2\nrun 3\nrun 4\n"


@pytest.mark.parametrize("mode_name", ["cluster"])
@pytest.mark.parametrize("cause", ["drain", "crash"])
def test_retry_count_and_follower_survive_a_move(private_mode, cause):
    mode = private_mode()
    with maxwell.connect_sync(mode.home.state) as client:
        job = submit(client, mode, "test $n = 2 && exec sleep 60; exit 1", retries=1)
        await_output(job, "run 2")
        lines = job.logs()
        assert next(lines) == "run 2"
        client.ask(drain("home", on=False))
        if cause == "drain":
            client.ask(drain("worker", on=True))
        else:
            mode.worker.stop(signal.SIGKILL)
        assert list(lines) == ["restarted: attempt 3", "run 3"]
        assert (job.wait().node, job.wait().restarts) == ("home", 2)
        if cause == "crash":
            with pytest.raises(MaxwellError, match="worker is not responding"):
                list(job.logs(previous=True))
            mode.worker.start()
            mode.home.await_members("worker")
        assert list(job.logs(previous=True)) == ["run 2"]


@on_daemons
def test_kill_succeeds_between_attempts(mode, client):
    for _ in range(6):
        job = submit(client, mode, "exit 1", restart="always")
        job.kill()
        assert job.wait().outcome is not None
