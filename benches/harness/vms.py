"""Runs VMs for benchmarks, with and without Maxwell's supervision, and reads their CPU time.

`python -m harness.vms boot|restore COMMAND…` runs a command in a bare monitor: one that has its
sandbox, but no supervisor, runner or cgroup.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config import ProcessConfig
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.command.handle import SupervisorHandle
from maxwell.runtimes.command.process_tree import TICK_NS, stat_fields
from maxwell.runtimes.vm.disk.directory import prepare_disk
from maxwell.runtimes.vm.launch import prepare_vm, wrap
from maxwell.runtimes.vm.monitors.base import BOOT_TIMEOUT_S
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.session import Session, SessionState
from maxwell.runtimes.vm.spec import Launch
from maxwell.runtimes.vm.timeout import ActiveTimeout

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from maxwell.runtimes.command.supervisor_protocol import Message
    from maxwell.runtimes.vm.launch import VmLaunch
    from maxwell.runtimes.vm.spec import RunnerSpec

BARE: Final = (sys.executable, "-m", "harness.vms")
_REAPED_TICKS: Final = slice(13, 15)
"""`cutime` and `cstime` in the result of `stat_fields`."""


def process_cpu_s(pid: int) -> float:
    """Returns the kernel's CPU clock of a process."""
    return time.clock_gettime((~pid << 3) | 2)


def process_tree(pid: int) -> list[int]:
    """Returns a process and its descendants, parents first."""
    found = [pid]
    for parent in found:
        for task in Path(f"/proc/{parent}/task").glob("*"):
            with suppress(OSError):
                found += map(int, (task / "children").read_text().split())
    return found


def tree_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have exited."""
    total_s = 0.0
    for member in process_tree(pid):
        with suppress(OSError):
            reaped_ticks = sum(map(int, stat_fields(member)[_REAPED_TICKS]))
            total_s += process_cpu_s(member) + reaped_ticks * TICK_NS / 1e9
    return total_s


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def timeout() -> ActiveTimeout:
    return ActiveTimeout(BOOT_TIMEOUT_S, "answer")


def vm_launch(command: Sequence[str], cwd: Path) -> VmLaunch:
    """Prepares a default VM, creating its image and template if necessary.

    Its disk is next to `cwd`, and replaces that of this process's previous VM.
    """
    config = ProcessConfig(name="vm", account="vm", command=tuple(command), confine=True, vm=True)
    return wrap(
        prepare_vm(config, vcpus=1, cwd=str(cwd)),
        config,
        environ={},
        cwd=str(cwd),
        confinement=Confinement(),
        gateway_address=None,
        network=None,
        sockets={},
        disk=cwd.with_name(f"disk-{os.getpid()}"),
    )


def runner_spec(launch: VmLaunch) -> RunnerSpec:
    return msgspec.json.decode(launch.runner_spec, type=Launch).spec


class SupervisedVm:
    """A VM whose supervisor is controlled directly, without an engine."""

    def __init__(self, supervisor: SupervisorHandle) -> None:
        self.supervisor = supervisor
        self._reports: list[Message] = []
        self.runner_pid = int(str(self.wait_for("ready")[1]))

    def wait_for(self, *prefix: str) -> Message:
        """Returns the next report that starts with `prefix`."""
        while True:
            while self._reports:
                report = self._reports.pop(0)
                assert report[:2] not in {("vm", "failed"), ("vm", "suspend_failed")}, report
                if report[0] in {"ready", "used"}:
                    self.supervisor.allow(1 << 60, 0)
                if report[: len(prefix)] == prefix:
                    return report
            assert not self.supervisor.closed, "the supervisor has exited"
            self._reports += self.supervisor.read()


@contextmanager
def supervised(launch: VmLaunch) -> Generator[SupervisedVm]:
    supervisor = SupervisorHandle(streams=(subprocess.PIPE, subprocess.PIPE, None))
    with supervisor.process:
        try:
            supervisor.prepare(launch.argv, environ=launch.environ, runner_spec=launch.runner_spec)
            yield SupervisedVm(supervisor)
        finally:
            supervisor.close()


def run_bare(command: Sequence[str], *, boot: bool) -> float:
    """Runs a command with this process's standard streams; returns the monitor's CPU time."""
    spec = runner_spec(vm_launch(command, Path.cwd()))
    template = None if boot else Path(spec.template)
    disk = prepare_disk(spec, template)
    before_s = children_cpu_s()
    with create_monitor(spec.machine, spec.sandbox) as monitor:
        monitor.start(template, timeout(), disk)
        session = Session(monitor, spec, spec.command, SessionState())
        session.channel.wake(timeout())
        session.channel.wait_until_awake(timeout())
        session.start()
        while session.state.exit is None:
            assert not session.state.start_errno, os.strerror(session.state.start_errno or 0)
            session.poll(1)
        assert session.state.exit.status == 0, session.state.exit
    return children_cpu_s() - before_s


if __name__ == "__main__":
    # The session closes standard output when the guest does.
    with open(os.dup(1), "w") as output:
        print(run_bare(sys.argv[2:], boot=sys.argv[1] == "boot"), file=output)
