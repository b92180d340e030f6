"""A command runs on the cores that it requests and pays for all of them from one balance."""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import ConfigError
from support.cluster.lease_slots import FAR_FUTURE_MS, open_slots
from support.conformance.cores import CPUS, needs_two_cores
from support.conformance.deployment import AMPLE_SUPPLY, CORE_POWER_MW, Daemon, cli, output_of
from support.conformance.job import toml_table
from support.conformance.modes import DAEMON_MODES
from support.conformance.result import METERING_TOLERANCE, PREEMPTION_CPU_NS, UNJOURNALED_CPU_NS
from support.program import await_true, cells_of, command_cell_of, report_of

TWO_WORKERS = """
import os, resource, time
child, width = os.fork(), 0
while time.process_time() < 0.2:
    width = max(width, len(os.sched_getaffinity(0)))
if child:
    os.wait()
    cpu_s = time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    open(os.environ["RESULT"], "w").write(str([width, cpu_s]))
"""
ENDLESS = """
import os, signal, sys
signal.signal(signal.SIGTERM, getattr(signal, sys.argv[1]))
os.fork()
open(f"{os.getpid()}.pid", "w").close()
while True:
    pass
"""


def python(source):
    return [sys.executable, "-IS", "-c", source]


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    """A two-core node, and a one-core node in the same cluster."""
    root = tmp_path_factory.mktemp("cores")
    with ExitStack() as stack:
        join = (*AMPLE_SUPPLY, "--join", stack.enter_context(LocalServer(root / "nats")).url)
        large = Daemon(root / "large", *join, "--name", "large", "--cells", "2")
        small = Daemon(root / "small", *join, "--name", "small")
        for daemon in (large, small):
            daemon.start()
            stack.callback(daemon.stop)
        small.await_members("large", "small")
        large.await_ready()
        yield {"node": large, "cluster": small}
    for daemon in (large, small):
        output_of("audit", daemon.state)


@pytest.fixture
def launch(mode_name, request, tmp_path):
    """Runs `TWO_WORKERS` in the current mode; returns the CLI's result and the process record."""

    def run(cores):
        result, out = tmp_path / "result", tmp_path / "out"
        funds = "--funds" if mode_name in DAEMON_MODES else "--budget"
        flags = ("--cores", cores, funds, "1kJ", f"--env=RESULT={result}")
        command = (*flags, "--", *python(TWO_WORKERS))
        (cwd := tmp_path / "work").mkdir()
        if mode_name in DAEMON_MODES:
            daemon = request.getfixturevalue("daemons")[mode_name]
            carry = ["--carry"] if mode_name == "cluster" else []
            done = cli("submit", "--node", daemon.state, *carry, *command, cwd=cwd)
            if done.code:
                return done, None
            return done, json.loads(daemon.request("wait", done.out.decode().strip(), "--json"))[0]
        if mode_name == "fleet":
            keys = {"name": "job", "command": python(TWO_WORKERS), "cores": cores, "funds": "1kJ"}
            env = toml_table("[process.env]", {"RESULT": str(result)})
            (cwd / "fleet.toml").write_text(toml_table("[[process]]", keys) + env)
            command = ("fleet.toml", "--cells", "2", "--no-progress")
        done = cli("run", "--out", out, *command, cwd=cwd)
        if done.code:
            return done, None
        output_of("audit", out)
        report = report_of(out)
        return done, report["processes"][0] | {"core_power_mw": report["model"]["core_power_mw"]}

    return run


@needs_two_cores
@pytest.mark.parametrize(
    ("mode_name", "cores"),
    [("command", 2), ("fleet", 2), ("node", 2), ("node", "all"), ("cluster", 2)],
)
def test_job_uses_and_pays_for_two_cores(launch, cores, tmp_path):
    done, record = launch(cores)
    assert done.code == 0, done.err
    width, cpu_s = json.loads((tmp_path / "result").read_text())
    assert (record["outcome"], width) == ("finished", 2)
    billed_s = int(record["energy_uj"]) / int(record.get("core_power_mw", CORE_POWER_MW)) / 1_000
    assert cpu_s * (1 - METERING_TOLERANCE) - 0.005 <= billed_s <= cpu_s + UNJOURNALED_CPU_NS / 1e9


@needs_two_cores
def test_impossible_request_is_rejected(launch, tmp_path):
    done, _ = launch(CPUS + 1)
    assert "MX1006" in done.err
    assert f"requests {CPUS + 1} cores" in " ".join(done.err.split())
    assert not (tmp_path / "result").exists()


@pytest.mark.tier("test")
def test_python_run_accepts_cores():
    width = python("import os; print(len(os.sched_getaffinity(0)))")
    for cores, expected in ((1, 1), ("all", CPUS)):
        assert int(maxwell.run(width, cores=cores, capture_output=True).stdout) == expected
    for invalid in (0, -1, True, 1.5, "many", CPUS + 1):
        with pytest.raises(ConfigError, match="cores"):
            maxwell.run(width, cores=invalid)
    with pytest.raises(ConfigError, match="cells"):
        maxwell.run(width, cores=1, cells=1)


@pytest.fixture(scope="module", params=["", "process-group"], ids=["default", "signals"])
def node(request, tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("cores") / "node", *AMPLE_SUPPLY, "--cells", "2")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAXWELL_METER", request.param)
        daemon.start()
    try:
        daemon.await_ready()
        yield daemon
    finally:
        daemon.stop()
    output_of("audit", daemon.state)


class EndlessJob:
    """Two busy processes, observed through `/proc`."""

    def __init__(self, node, directory, sigterm="SIG_DFL", **terms):
        self.client = maxwell.connect_sync(node.state)
        self.job = self.client.submit([*python(ENDLESS), sigterm], cwd=directory, cores=2, **terms)
        await_true("both workers run", lambda: len(list(directory.glob("*.pid"))) == 2)
        self.pids = [int(path.stem) for path in directory.glob("*.pid")]

    def status(self):
        return next(p for p in self.client.processes() if p.name == self.job.name)

    def is_stopped(self):
        def ticks():
            return [Path(f"/proc/{pid}/stat").read_text().split()[13:15] for pid in self.pids]

        before = ticks()
        time.sleep(0.3)
        return ticks() == before

    def await_resumed(self):
        await_true("the job runs", lambda: not self.is_stopped())
        await_true("it has both cores", lambda: len(os.sched_getaffinity(self.pids[0])) == 2)

    def finish(self):
        record = self.job.wait()
        await_true(
            "the workers exit", lambda: not any(Path(f"/proc/{p}").exists() for p in self.pids)
        )
        self.client.close()
        return record

    def kill(self):
        self.job.kill()
        return self.finish()


@needs_two_cores
class TestOnNode:
    def test_both_cores_stop_at_the_budget(self, node, tmp_path):
        record = EndlessJob(node, tmp_path, "SIG_IGN", funds="2 J").finish()
        assert record.outcome == "bankrupt"
        assert record.energy_uj <= 2_000_000 + 2 * PREEMPTION_CPU_NS * CORE_POWER_MW // 1_000_000

    def test_pause_stops_both_cores_until_funded(self, node, tmp_path):
        run = EndlessJob(node, tmp_path, funds="4 J", on_broke="pause", pause_reserve="2 J")
        await_true("the job is paused", lambda: run.status().paused and run.is_stopped())
        run.job.fund("1 kJ")
        run.await_resumed()
        assert run.kill().outcome == "killed"

    def test_expired_lease_stops_both_cores(self, node, tmp_path):
        run = EndlessJob(node, tmp_path, funds="1 kJ")
        # A daemon that has capabilities hides its memory map, but its cells share the slots.
        cell = SimpleNamespace(pid=cells_of(node.process.pid)[0])
        slots, pid = open_slots(cell), run.status().pid
        index = next(index for index in range(1, 64) if slots.read(index).pid == pid)
        slots.set_epoch(index, 1)
        slots.set_lease(1, 1)
        await_true("the job is fenced", run.is_stopped)
        slots.set_lease(1, FAR_FUTURE_MS)
        run.await_resumed()
        assert run.kill().outcome == "killed"

    def test_outbid_job_loses_only_the_contested_core(self, node, tmp_path):
        run = EndlessJob(node, tmp_path, funds="1 kJ", bid=1.0)
        rival = run.client.submit("samples:spin.wasm", funds="10 kJ", bid=4.0)
        await_true("one core is left", lambda: len(os.sched_getaffinity(run.pids[0])) == 1)
        before_uj = run.status().energy_uj
        await_true("the job is still billed", lambda: run.status().energy_uj > before_uj + 500_000)
        rival.kill()
        run.await_resumed()
        assert run.kill().outcome == "killed"

    def test_job_outlives_a_per_core_cell_but_not_the_command_cell(self, node, tmp_path):
        run = EndlessJob(node, tmp_path, funds="1 kJ")
        crashed = cells_of(node.process.pid)[0]
        os.kill(crashed, signal.SIGKILL)
        await_true("it is replaced", lambda: len({*cells_of(node.process.pid)} - {crashed}) == 2)
        before_uj = run.status().energy_uj
        await_true("the job is still billed", lambda: run.status().energy_uj > before_uj)
        os.kill(command_cell_of(node.process.pid), signal.SIGKILL)
        record = run.finish()
        assert record.outcome == "lost"
        assert "cell 2" in record.reason

    def test_jobs_move_to_the_core_that_others_have_left(self, node):
        with maxwell.connect_sync(node.state) as client:
            spin = ["sh", "-c", "echo $$; while :; do :; done"]
            jobs = [client.submit(spin, funds="1 kJ") for _ in range(4)]
            for job in jobs[1::2]:
                job.kill()
                job.wait()
            pids = [int(next(iter(job.logs()))) for job in jobs[::2]]
            await_true(
                "each has a core", lambda: len(set().union(*map(os.sched_getaffinity, pids))) == 2
            )
            for job in jobs[::2]:
                job.kill()
                assert job.wait().outcome == "killed"
