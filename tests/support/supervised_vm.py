"""Runs a real VM through its supervisor, without the engine."""

import os
import subprocess
from contextlib import contextmanager

from maxwell.config import ProcessConfig
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.command.handle import SupervisorHandle
from maxwell.runtimes.command.job_listeners import NO_LISTENERS
from maxwell.runtimes.vm.launch import prepare_restore, prepare_vm, wrap

ECHO = 'while read line; do n=$((n + 1)); echo "$n $line"; echo $n > count; done'


class Vm:
    def __init__(self, supervisor):
        self.supervisor = supervisor
        self.reports = []
        self.pid = self.wait_for("ready")[0]

    def wait_for(self, *prefix):
        """Returns the remaining fields of the next report that starts with `prefix`."""
        while True:
            while self.reports:
                report = self.reports.pop(0)
                if report[0] in {"ready", "used"}:
                    self.supervisor.allow(1 << 60, 0)
                if report[: len(prefix)] == prefix:
                    return report[len(prefix) :]
                assert report[:2] != ("vm", "failed"), report
            assert not self.supervisor.closed
            self.reports += self.supervisor.read()

    def echo(self, line):
        process = self.supervisor.process
        os.write(process.stdin.fileno(), line + b"\n")
        return process.stdout.readline().rstrip()

    def suspend(self, directory):
        self.supervisor.send_to_runner("suspend", str(directory))
        return self.wait_for("vm", "suspended")[0]


@contextmanager
def started(work, checkpoint=None, script=ECHO, listeners=NO_LISTENERS, **options):
    work.mkdir(exist_ok=True)
    spec = ProcessConfig(
        name="vm", account="vm", command=("sh", "-c", script), confine=True, vm=True, **options
    )
    if checkpoint is None:
        prepared = prepare_vm(spec, vcpus=1, cwd=str(work))
    else:
        prepared = prepare_restore(checkpoint, spec)
    launch = wrap(
        prepared,
        spec,
        environ={},
        cwd=str(work),
        confinement=Confinement(),
        gateway_address=None,
        network=None,
        sockets={},
        disk=work.with_suffix(".disk"),
        checkpoint=checkpoint,
        listeners=listeners,
    )
    supervisor = SupervisorHandle(streams=(subprocess.PIPE, subprocess.PIPE, None))
    with supervisor.process:
        try:
            supervisor.prepare(launch.argv, environ=launch.environ, runner_spec=launch.runner_spec)
            vm = Vm(supervisor)
            vm.wait_for("vm", "running")
            yield vm
        finally:
            supervisor.close()
