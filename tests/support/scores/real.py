"""Runs a scenario's commands as processes, with or without a node."""

import shlex
import signal
from pathlib import Path

from maxwell import connect_sync
from maxwell.batch.runs.reading import read_run
from support.conformance.deployment import cli, spawn, terminate
from support.program import HANG_S, assert_no_traceback, await_true, children_of, kill
from support.scores.transcript import note
from support.scores.user import BATCH

SIGNALS = {"interrupt": signal.SIGINT, "terminate": signal.SIGTERM}


class Machine:
    """The part that both ways of running a batch share.

    Attributes:
        submit: the subcommand and options that start a batch.
        selector: the options by which other subcommands find it.
        program: the command that runs an agent or a judge, without its name.
        logs: the directory that has the outputs of a finished batch; None if they are replicated.
        allows_timeouts: False if load or a fault could keep a program from ending within seconds.
    """

    allows_timeouts = False

    def __init__(self, server, provider):
        self._server, self._programs = server, server.programs
        self._environ = provider.environ("openai")
        self.program = server.command

    def run_batch(self, words, fault):
        """Runs a command that starts jobs, and returns the text that reports the batch's end."""
        if fault is not None:
            self._programs.hold_after(fault.events)
        try:
            return self._run_batch(words, fault)
        finally:
            self._programs.release()

    def delete(self, paths):
        for path in paths:
            path.unlink()

    def _await_moment(self, has_ended):
        """Waits until every active job is held. Returns False if the batch ends first."""

        def are_all_held():
            if not (held := self._server.held_tasks.copy()):
                return False
            active = [task for task in self.tasks() if task.result.outcome == "active"]
            return held == {task.values["id"] for task in active}

        await_true("the fault is due", lambda: has_ended() or are_all_held())
        return not has_ended()

    def _await_deaths(self):
        await_true("the held programs have died", lambda: not self._server.held_tasks)

    def _pause(self):
        assert self._cli("pause", BATCH, *self.selector)[0] == 0
        self._programs.release()

    def _cli(self, *words):
        note(f"$ maxwell {shlex.join(words)}")
        done = cli(*words, environ=self._environ)
        printed = done.out.decode() + done.err
        note(printed)
        return done.code, printed


class NodeMachine(Machine):
    """`maxwell submit`. Signals go to the daemon, except that Ctrl-C becomes `maxwell kill`."""

    def __init__(self, server, provider, daemon):
        super().__init__(server, provider)
        self._daemon = daemon
        self.selector = ("--node", str(daemon.state))
        self.submit = ("submit", *self.selector)
        self.logs = daemon.state / "logs"

    def _run_batch(self, words, fault):
        code, printed = self._cli(*words)
        if code:
            return printed
        if fault is not None and self._await_moment(self._has_ended):
            self._strike(fault.kind)
        self._programs.release()
        return self._cli("wait", BATCH, *self.selector)[1]

    def _has_ended(self):
        with connect_sync(self._daemon.state) as node:
            return node.process(BATCH).info().outcome is not None

    def _strike(self, kind):
        note(f"fault: {kind}")
        if kind == "pause":
            self._pause()
        elif kind == "interrupt":
            self._cli("kill", BATCH, *self.selector)
            await_true("the batch has ended", self._has_ended)
            self._await_deaths()
        else:
            self._daemon.stop(SIGNALS.get(kind, signal.SIGKILL))
            self._await_deaths()
            self._daemon.start()
            self._daemon.await_ready()

    def tasks(self):
        with connect_sync(self._daemon.state) as node:
            return list(node.process(BATCH).tasks())

    def export(self):
        return self._cli("report", BATCH, "--csv", *self.selector)[1]


class StandaloneMachine(Machine):
    """`maxwell run`. Signals go to that command, and a crash also kills its private node."""

    submit = ("run", "--out", "out")
    selector = ("--run", "out")
    logs = Path("out/node/logs")

    def _run_batch(self, words, fault):
        note(f"$ maxwell {shlex.join(words)}")
        with open("terminal", "wb") as terminal:
            process = spawn(*words, environ=self._environ, stdout=terminal, stderr=terminal)
        try:
            if fault is not None and self._await_moment(lambda: process.poll() is not None):
                self._strike(fault.kind, process)
            process.wait(HANG_S)
        finally:
            terminate(process)
            printed = Path("terminal").read_text()
            note(printed)
        assert_no_traceback(printed)
        self._await_deaths()
        if process.returncode == -signal.SIGKILL:
            return self._cli("why", BATCH, *self.selector)[1]
        return printed

    def _strike(self, kind, process):
        note(f"fault: {kind}")
        if kind == "pause":
            self._pause()
            return
        if kind == "crash":
            (node,) = children_of(process.pid, b"--cancel-batches")
            process.send_signal(signal.SIGSTOP)  # Neither may react to the other's death.
            kill(node)
        process.send_signal(SIGNALS.get(kind, signal.SIGKILL))

    def tasks(self):
        with read_run(Path("out")) as node:
            return list(node.process(BATCH).tasks())

    def export(self):
        return Path("out/results.csv").read_text()
