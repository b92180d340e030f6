"""CPU time that a command uses between its last bill and a crash is billed from Linux's counters.

Each test stops the cell while the command is idle, and therefore thawed, so that the command can
use a known amount of CPU time that the cell never sees.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.audit.run import audit_folder
from maxwell.runtimes.command.cgroups import PREFIX
from maxwell.runtimes.command.process_tree import parent_pid
from support.node.daemon_process import DaemonProcess
from support.program import await_true, command_cell_of, is_running

pytestmark = pytest.mark.native

GAP_NS = 200_000_000
NS_PER_UJ = 1_000
"""CPU time per microjoule at the `core_power` of `start`."""
JOB = f"""
import os, signal, time
if os.fork():  # The main process dies with its supervisor; a child does not.
    os.wait()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with open("ready.tmp", "w") as file:
    file.write(f"{{os.getpid()}} {{time.process_time_ns()}}")
os.rename("ready.tmp", "ready")
signal.sigwait([signal.SIGUSR1])
end_ns = time.process_time_ns() + {GAP_NS} + 20_000_000  # /proc counts whole clock ticks.
while time.process_time_ns() < end_ns:
    pass
open("done", "w").close()
time.sleep(600)
"""


def start(directory: Path) -> DaemonProcess:
    (directory / "node.toml").write_text('[node]\ncore_power = "1 W"\n')
    return DaemonProcess(directory / "node", str(directory / "node.toml"))


def open_gap(daemon: DaemonProcess, directory: Path) -> dict[str, int]:
    """Runs a job past its last bill; returns the PIDs of the processes involved."""
    argv = [sys.executable, "-S", "-c", JOB]
    job = daemon.client.submit(argv, name="job", funds="20 J", cwd=directory)
    await_true("the job is ready", (directory / "ready").exists)
    pid, cpu_ns = map(int, (directory / "ready").read_text().split())
    await_true(
        "the job is idle and billed",
        lambda: (info := job.info()).state == "blocked" and info.energy_uj >= cpu_ns // NS_PER_UJ,
    )
    cell = command_cell_of(daemon.pid)
    os.kill(cell, signal.SIGSTOP)
    os.kill(pid, signal.SIGUSR1)
    await_true("the job has used CPU time", (directory / "done").exists)
    supervisor = parent_pid(parent_pid(pid))
    return {
        "job": pid,
        "cell": cell,
        "supervisor": supervisor,
        "fork_server": parent_pid(supervisor),
        "daemon": daemon.pid,
    }


def assert_gap_billed(daemon: DaemonProcess, cause: str) -> None:
    """Checks the records of a daemon that has stopped."""
    events = [
        json.loads(line)
        for path in sorted(daemon.state.glob("records/*/events.jsonl"))
        for line in path.read_text().splitlines()
    ]
    (gap,) = [event for event in events if event["event"] == "gap_billed"]
    assert (gap["process"], gap["cause"], int(gap["uncollected_uj"])) == ("job", cause, 0)
    assert int(gap["gap_cpu_ns"]) >= GAP_NS
    assert int(gap["energy_uj"]) == int(gap["gap_cpu_ns"]) // NS_PER_UJ
    assert daemon.credits() == daemon.minted
    audit = audit_folder(daemon.state)
    assert audit.holds, audit.violation
    assert "conflict with the ledger" not in daemon.log


def test_cell_crash_bills_the_gap(tmp_path: Path) -> None:
    with start(tmp_path) as daemon:
        pids = open_gap(daemon, tmp_path)
        os.kill(pids["cell"], signal.SIGKILL)
        job = daemon.client.process("job").wait()
        assert job.outcome == "lost"
        assert job.paid_credits >= job.energy_uj >= GAP_NS // NS_PER_UJ
    assert not is_running(pids["job"])
    assert_gap_billed(daemon, "cell_crash")


@pytest.mark.slow
@pytest.mark.parametrize(
    "victims", ["daemon", "daemon+supervisor", "daemon+supervisor+fork_server"]
)
def test_daemon_crash_bills_the_gap(tmp_path: Path, victims: str) -> None:
    with start(tmp_path) as daemon:
        pids = open_gap(daemon, tmp_path)
        if (
            f"/{PREFIX}{pids['fork_server']}-"
            not in Path(f"/proc/{pids['job']}/cgroup").read_text()
        ):
            victims = "daemon"  # Without a cgroup, the usage counters die with the supervisor.
        for number in (signal.SIGSTOP, signal.SIGKILL):  # No victim may react to another's death.
            for name in [*reversed(victims.split("+")), "cell"]:
                with suppress(ProcessLookupError):
                    os.kill(pids[name], number)
        if "fork_server" not in victims:
            await_true("the job is killed", lambda: not is_running(pids["job"]))
    with start(tmp_path) as daemon:
        assert not is_running(pids["job"])
        job = daemon.client.process("job").info()
        assert job.outcome == "lost"
        assert job.paid_credits >= job.energy_uj >= GAP_NS // NS_PER_UJ
    assert_gap_billed(daemon, "daemon_crash")
