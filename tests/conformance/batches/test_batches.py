"""Batches run each index once, within their parallelism limit, in every mode."""

import json
import signal

import pytest

from maxwell import connect_sync
from maxwell.cluster.node_api_models import drain
from support import guests
from support.conformance.deployment import cli, deploy
from support.conformance.job import toml_table
from support.conformance.modes import DAEMON_MODES
from support.conformance.probe_module import PROBE_MODULE
from support.program import await_true

daemons = pytest.mark.parametrize("kind", DAEMON_MODES)

# Job 1 outlasts the start of job 4, so jobs 2 to 4 must share the second slot.
SCRIPT = """echo +$MAXWELL_INDEX >> "$0"
while [ $MAXWELL_INDEX = 1 ] && ! grep -q +4 "$0"; do sleep 0.05; done
touch result-$MAXWELL_INDEX; echo -$MAXWELL_INDEX >> "$0"; [ $MAXWELL_INDEX != 3 ]"""


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def journal(tmp_path):
    (tmp_path / "journal").touch()
    return tmp_path / "journal"


def assert_script_ran(journal, work):
    events = journal.read_text().split()
    assert [e for e in events if e[1] != "1"] == ["+2", "-2", "+3", "-3", "+4", "-4"]
    assert len(events) == 8
    assert len(list(work.glob("result-*"))) == 4


@pytest.mark.parametrize(
    ("flag", "needed"), [("--count", "a node or a fleet file"), ("--parallel", "--tasks")]
)
def test_run_rejects_batch_flags_by_name(flag, needed):
    done = cli("run", flag, "2", "--", "true")
    assert done.code == 2
    assert f"{flag} requires {needed}" in done.err


@pytest.mark.parametrize("kind", ["run", *DAEMON_MODES])
def test_fleet_file_limits_parallelism(kind, shared_deployment, work, journal):
    keys = {"name": "table", "command": ["sh", "-c", SCRIPT, str(journal)], "funds": "1kJ"}
    (work / "f.toml").write_text(toml_table("[[process]]", keys | {"count": 4, "parallel": 2}))
    if kind == "run":
        done = cli("run", "f.toml", cwd=work)
    else:
        state = shared_deployment(kind).home.state
        done = cli("submit", "--wait", "--node", state, "f.toml", cwd=work)
    assert done.code == (0 if kind == "run" else 1), done.err
    assert_script_ran(journal, work)


@pytest.mark.parametrize("kind", ["run", *DAEMON_MODES])
def test_parallel_may_exceed_1024(kind, shared_deployment, work):
    command = ["sh", "-c", "touch result-$MAXWELL_INDEX"]
    if kind == "run":
        keys = {"name": "wide", "command": command, "funds": "1kJ", "count": 3, "parallel": 10_000}
        (work / "f.toml").write_text(toml_table("[[process]]", keys))
        done = cli("run", "f.toml", cwd=work)
    else:
        flags = ("--node", shared_deployment(kind).home.state, "--carry", "--wait", "--funds=1kJ")
        done = cli("submit", *flags, "--count=3", "--parallel=10000", "--", *command, cwd=work)
    assert done.code == 0, done.err
    assert len(list(work.glob("result-*"))) == 3


@daemons
def test_submit_wait_reports_failed_indexes(kind, shared_deployment, work, journal):
    flags = ("--node", shared_deployment(kind).home.state, "--carry", "--wait", "--funds=1kJ")
    command = ("sh", "-c", SCRIPT, journal)
    done = cli("submit", *flags, "--count=4", "--parallel=2", "--", *command, cwd=work)
    assert done.code == 1, done.err
    assert "3 solved, 1 unsolved, 0 unscored" in done.err
    assert_script_ran(journal, work)


@daemons
def test_modules_receive_their_index(kind, shared_deployment, work):
    module = guests.write(work, "probe", guests.wasm(PROBE_MODULE))
    with connect_sync(shared_deployment(kind).home.state) as node:
        batch = node.submit(module, cwd=work, count=3, parallel=2)
        status = batch.wait()
        jobs = [node.process(f"{batch.name}-{index}") for index in (1, 2, 3)]
        for index, job in enumerate(jobs, 1):
            assert f"MAXWELL_INDEX={index}".encode() in job.communicate()[0]
            assert kind == "node" or job.info().node == "worker"
        assert batch.returncode == 0
        assert status.paid_credits == sum(job.info().paid_credits for job in jobs)


@daemons
def test_kill_cancels_the_queue(kind, shared_deployment, work, journal):
    deployment = shared_deployment(kind)
    flags = ("--name=long", "--count=100000", "--parallel=2", "--carry", "--workdir", work)
    command = ("sh", "-c", 'echo x >> "$0"; exec sleep 600', journal)
    assert cli("submit", "--node", deployment.home.state, *flags, "--", *command).out == b"long\n"
    await_true("two jobs run", lambda: journal.read_text() == "x\nx\n")
    assert "99,998" in deployment.worker.request("ps")
    assert deployment.worker.request("ps", "long").split()[0] == "batch"
    deployment.worker.request("kill", "long")
    done = cli("wait", "long", "--json", "--node", deployment.worker.state)
    progress = json.loads(done.out)[0]["batch"]
    assert (done.code, progress["failed"], progress["cancelled"]) == (137, 2, 99_998)


@daemons
def test_retry_keeps_its_slot_and_index(kind, shared_deployment, work, journal):
    script = 'echo $MAXWELL_INDEX >> "$0"; [ $(grep -c $MAXWELL_INDEX "$0") = 2 ]'
    home = shared_deployment(kind).home
    with connect_sync(home.state) as node:
        terms = {"count": 2, "parallel": 1, "restart": "on-failure", "carry": True, "cwd": work}
        node.open_account("retries", funds="1 kJ")
        command = ["sh", "-c", script, str(journal)]
        status = node.submit(command, account="retries", funds="100 J", **terms).wait()
        assert status.exit_code == 0
        await_true("all is billed", lambda: all(g.account != "retries" for g in node.grants()))
    rows = [r for r in json.loads(home.request("report", "--json")) if r["account"] == "retries"]
    assert status.paid_credits == sum(int(row["paid_credits"]) for row in rows)
    assert status.energy_uj == sum(int(row["energy_uj"]) for row in rows)
    assert journal.read_text().split() == ["1", "1", "2", "2"]


@daemons
def test_unrelated_job_does_not_delay_bankruptcy(kind, shared_deployment, work):
    with connect_sync(shared_deployment(kind).home.state) as node:
        node.open_account("exhausted", funds="200 J")  # Job 1 leaves too little for job 2.
        terms = {"account": "exhausted", "funds": "100 J", "carry": True, "cwd": work}
        unrelated = node.submit(["sleep", "600"], **terms)
        try:
            await_true("it runs", lambda: unrelated.info().pid)
            script = "i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done"  # Exceeds basic income.
            batch = node.submit(["sh", "-c", script], count=2, parallel=1, **terms)
            await_true("the batch ends", lambda: batch.info().outcome)
            assert (batch.info().outcome, batch.info().batch.succeeded) == ("bankrupt", 1)
        finally:
            unrelated.kill()


@daemons
def test_batch_waits_for_its_own_refunds(kind, shared_deployment, work):
    with connect_sync(shared_deployment(kind).home.state) as node:
        node.open_account("refunds", funds="150 J")
        terms = {"account": "refunds", "funds": "100 J", "carry": True, "cwd": work}
        assert node.submit(["true"], count=3, parallel=2, **terms).wait().batch.succeeded == 3


@pytest.mark.parametrize(
    ("kind", "number"),
    [("node", signal.SIGTERM), ("node", signal.SIGKILL), ("cluster", signal.SIGKILL)],
)
def test_daemon_restart_repeats_no_job(kind, number, tmp_path_factory, work, journal):
    script = """echo $MAXWELL_INDEX >> "$0"
    while [ $MAXWELL_INDEX = 2 ] && [ ! -e "$0.go" ]; do sleep 0.1; done"""
    with (
        deploy(kind, tmp_path_factory.mktemp(kind)) as deployment,
        connect_sync(deployment.home.state) as node,
    ):
        terms = {"count": 4, "parallel": 1, "carry": True, "cwd": work, "funds": "1kJ"}
        batch = node.submit(["sh", "-c", script, str(journal)], **terms)
        await_true("job 2 runs", lambda: "2" in journal.read_text())
        deployment.home.restart(number)
        journal.with_suffix(".go").touch()
        # In the cluster, job 2 runs on the other node and is not interrupted.
        assert batch.wait().batch.failed_indexes == ((2,) if kind == "node" else ())
    assert journal.read_text().split() == ["1", "2", "3", "4"]


def test_batches_finish_after_a_worker_is_killed(tmp_path_factory, work, tmp_path):
    script = """echo $MAXWELL_INDEX >> "$0"
    [ $MAXWELL_INDEX = 2 ] && [ $(grep -c 2 "$0") = 1 ] && exec sleep 100
    touch $(basename "$0")-$MAXWELL_INDEX"""
    runs = {"never": "1234", "lost": "12234", "on-failure": "12234"}

    def started():
        return {policy: "".join((tmp_path / policy).read_text().split()) for policy in runs}

    with (
        deploy("cluster", tmp_path_factory.mktemp("cluster")) as deployment,
        connect_sync(deployment.home.state) as node,
    ):
        terms = {"count": 4, "parallel": 1, "carry": True, "cwd": work, "funds": "1kJ"}
        for policy in runs:
            (tmp_path / policy).touch()
            command = ["sh", "-c", script, str(tmp_path / policy)]
            node.submit(command, name=policy, restart=policy, **terms)
        await_true("each job 2 runs", lambda: set(started().values()) == {"12"})
        await_true(
            "each start is recorded",
            lambda: all(node.process(f"{policy}-2").info().pid for policy in runs),
        )
        deployment.worker.stop(signal.SIGKILL)
        node.ask(drain("home", on=False))
        for policy in runs:
            failed = (2,) if policy == "never" else ()
            status = node.process(policy).wait()
            assert (status.exit_code, status.batch.failed_indexes) == (len(failed), failed)
            assert len(list(work.glob(f"{policy}-*"))) == status.batch.succeeded == 4 - len(failed)
        deployment.worker.start()
        deployment.worker.await_ready()
        deployment.home.await_members("worker")
        await_true("no job is active", lambda: not node.processes())
        assert node.process("never-2").info().outcome == "lost"
    assert started() == runs
