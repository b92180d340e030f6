"""The supervisor of an idle job sleeps until the job runs again."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import maxwell
from maxwell.runtimes.command.handle import SupervisorHandle
from maxwell.runtimes.command.process_tree import parent_pid
from maxwell.util.fdio import wait_readable
from support.program import HANG_S, await_true, children_of
from support.runtimes.command.meters import MEMORY_METERS
from support.runtimes.command.users import as_nobody

UNLIMITED_NS = 1 << 62
MIB = 1 << 20
PERL = "/usr/bin/perl"
GROWS_ON_INPUT = "import os; os.read(0, 1); data = b'x' * (64 << 20); os.read(0, 1)"
GROWS_BRIEFLY = """
import time
for _ in range(20):  # Too active for the supervisor to sleep.
    time.sleep(0.2)
data = b"x" * (64 << 20)
while time.process_time() < 1.5:
    pass
"""
LOSES_A_CHILD = """
$SIG{CHLD} = "IGNORE";
sleep 2;
if (!fork) { 1 while (times)[0] + (times)[1] < 0.5; exit }
wait;
"""


def sleeps(pid: int) -> bool:
    """Returns whether a process waits for events without a timeout.

    The third argument is -1 for `poll`, or a null pointer for `ppoll`.
    """
    timeout = Path(f"/proc/{pid}/syscall").read_text().split()[3:4]
    never = {"0xffffffff", "0xffffffffffffffff"} if os.uname().machine == "x86_64" else {"0x0"}
    return not never.isdisjoint(timeout)


@pytest.mark.parametrize("meter", MEMORY_METERS)
def test_supervisor_of_an_idle_job_sleeps_until_it_is_woken(meter: str) -> None:
    supervisor = SupervisorHandle(streams=(subprocess.PIPE, None, None))
    with supervisor.process.stdin as stdin:
        try:
            supervisor.prepare(
                [sys.executable, "-S", "-c", GROWS_ON_INPUT], meter=meter, is_held=True
            )
            supervisor.allow(UNLIMITED_NS, 0)
            while not supervisor.is_asleep:
                assert not supervisor.closed
                supervisor.read()
            (pid,) = children_of(supervisor.process.pid)
            await_true("the supervisor has no timer", lambda: sleeps(pid))
            os.write(stdin.fileno(), b"+")
            while not any(r[0] == "used" and r[2] >= 64 * MIB for r in read_awake(supervisor)):
                assert not supervisor.closed
        finally:
            supervisor.close()


def read_awake(supervisor: SupervisorHandle) -> list[tuple[object, ...]]:
    if supervisor.is_asleep:
        supervisor.wake()
    return supervisor.read()


@pytest.mark.slow
@pytest.mark.native
@pytest.mark.skipif(not MEMORY_METERS, reason="the supervisor must enforce limits itself")
def test_node_bills_memory_that_a_job_allocates_after_a_sleep(tmp_path: Path) -> None:
    fifo, record = tmp_path / "fifo", tmp_path / "pid"
    os.mkfifo(fifo)
    script = f'echo $$ > {record}; exec "$0" -S -c "$1" <> {fifo}'
    with maxwell.local_node(budget="1 kJ", cells=1) as node:
        job = node.submit(["sh", "-c", script, sys.executable, GROWS_ON_INPUT], funds="100 J")
        await_true("the job has started", lambda: record.exists() and record.read_text())
        await_true("its supervisor sleeps", lambda: sleeps(parent_pid(int(record.read_text()))))
        fifo.write_text("+")
        await_true("the memory is billed", lambda: job.info().memory_bytes >= 64 * MIB)
        job.kill()


@pytest.mark.slow
@pytest.mark.native
@pytest.mark.skipif(not MEMORY_METERS, reason="the supervisor must enforce limits itself")
def test_node_bills_the_memory_of_a_burst_in_an_almost_idle_job() -> None:
    with maxwell.local_node(budget="1 kJ", cells=1) as node:
        job = node.submit([sys.executable, "-S", "-c", GROWS_BRIEFLY], funds="100 J")
        while (info := job.info()).memory_bytes < 64 * MIB:
            assert info.outcome is None
            time.sleep(0.05)
        job.kill()


@pytest.mark.slow
@pytest.mark.skipif(os.getuid() != 0 or not os.path.exists(PERL), reason="needs root and Perl")
def test_job_that_ignores_sigchld_is_sampled_while_idle() -> None:
    """Without a cgroup, only a sample can count a child that nobody reaps."""

    def run() -> int:
        supervisor = SupervisorHandle(cwd="/")
        supervisor.prepare([PERL, "-e", LOSES_A_CHILD], meter="process-group", is_held=True)
        supervisor.allow(UNLIMITED_NS, 0)
        while not supervisor.closed:
            supervisor.read()
        supervisor.close()
        return supervisor.cpu_ns

    assert as_nobody(run) >= 100_000_000


def test_scheduled_command_is_reported_without_replies() -> None:
    supervisor = SupervisorHandle()
    supervisor.prepare(["sh", "-c", "while :; do :; done"], is_held=True)
    while not any(report[0] == "ready" for report in supervisor.read()):
        assert not supervisor.closed
    supervisor.allow(UNLIMITED_NS, 0)
    count = 0
    try:
        while count < 3:
            assert wait_readable(supervisor.fileno(), timeout_s=HANG_S)
            assert not supervisor.closed
            count += sum(report[0] == "used" for report in supervisor.read())
    finally:
        supervisor.close()
