"""Runs the real CLI in this process, against a node of `support.simulation`."""

import asyncio
import io
import os
import shlex
import threading
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from maxwell.cli.app import run_command_line
from maxwell.client import requests, sync
from maxwell.client.transport_sync import SyncTransport
from maxwell.cluster import node_api_models
from maxwell.records.energy_cost_pair import Amount
from support.program import assert_no_traceback
from support.scores.programs import ENDLESS, ERROR_STATUSES
from support.scores.transcript import note
from support.scores.user import BATCH, JUDGE_SCRIPT, MEMORY_MAX_MIB, TIMEOUT_S
from support.simulation.jobs import PROVIDER_KEY, Job
from support.simulation.machine.programs import Attempt, Call, Compute, Script, Sleep
from support.simulation.node import Node
from support.simulation.world import World

WAIT_S_MAX = 200
REPORT_DELAY_S_MAX = 0.4
SLOW_CHECK = Compute(0.6 * TIMEOUT_S)
"""It ends in time only with more than half of a core."""
ONE_CENT_CALL = Call(Amount(1_000, 10_000), Amount(2_000, 12_000), duration_s=0.15)


def _call_with(error):
    if error in ERROR_STATUSES:
        return ONE_CENT_CALL._replace(answers=("rejected",), error_status=ERROR_STATUSES[error])
    return ONE_CENT_CALL._replace(is_cut=error == "cut")


class _Program(Attempt):
    """A run of an agent or a judge, which asks `Programs` how it ends."""

    def __init__(self, node, programs, supervisor, environ):
        is_judge = "MAXWELL_EXIT_CODE" in environ
        name = supervisor.argv[2].split()[-1] if is_judge else "agent"
        if name.endswith(JUDGE_SCRIPT):
            name = Path(JUDGE_SCRIPT).read_text().split()[-1]
        supervisor.output_stream = 2 if is_judge else 1
        self.job_name = f"{BATCH}-{environ['MAXWELL_INDEX']}"
        self.was_frozen = False
        self._programs = programs
        self._run = programs.start(name, environ, supervisor.cwd, supervisor.stdin.decode())
        steps = [Sleep(node.world.plan.uniform(0, 0.3))]
        self._has_timeout = node.allows_timeouts and programs.scenario.limit == "time"
        if programs.scenario.is_overloaded:
            supervisor.report_delay_s = node.world.plan.uniform(0, REPORT_DELAY_S_MAX)
            if self._has_timeout:
                steps.append(SLOW_CHECK)
        if self._run.calls_model:
            steps.append(_call_with(self._run.error))
        super().__init__(Job(name, Script(tuple(steps)), node, "command", {}), node)

    def finish(self):
        if self._programs.are_held:
            return
        if self.was_frozen:
            self.exit_code = 1
            return
        has_failed = self.refused is not None
        code, text = self._programs.finish(self._run, has_call_failed=has_failed)
        if code != ENDLESS:
            self.exit_code, self.output = code, text.encode()
        elif self._has_timeout:
            self._steps = [self.node.world.plan.choice((Sleep, Compute))(WAIT_S_MAX)]
        else:
            self.supervisor.exceed_memory_limit(2 * MEMORY_MAX_MIB << 20)

    def final_output(self):
        return self.output


class _Node(Node):
    def __init__(self, world, name, programs, *, is_member):
        super().__init__(world, name, is_member=is_member)
        world.nodes[name] = self
        self.allows_timeouts = not is_member  # Programs are held while a home node restarts.
        self._programs = programs

    async def start(self):
        """Also waits until the node answers requests."""
        await super().start()
        await self.world.until(lambda: self.api.app)
        if self.is_member:
            await self.world.until(self.client.has_lease)

    def new_attempt(self, key, environ, supervisor):
        return _Program(self, self._programs, supervisor, environ)

    def running_agents(self):
        agents = [one for one in self._unrecorded if one.job.name == "agent"]
        return [one for one in agents if one.is_running and one.exit_code is None]

    def has_recorded_all_agents(self):
        return all(one.exit_code is None for one in self._unrecorded if one.job.name == "agent")


class _NoAudit:
    """Replaces the simulation's invariants, which need to know each job's script in advance."""

    def __getattr__(self, name):
        return lambda *arguments: None


class _Transport(SyncTransport):
    """Runs the simulation until the node has answered a request."""

    def __init__(self, node, address):
        super().__init__(address)
        self._node = node

    def exchange(self, call):
        if threading.current_thread() is not threading.main_thread():
            raise requests.connection_error(self._address, "progress is polled in real time")
        return self._node.world.complete(self._node.client.exchange(call, "", WAIT_S_MAX))

    @contextmanager
    def opened(self, method, path, body=None, **_):
        reply = self.exchange(requests.ApiRequest(method, path, bytes))
        if reply.status >= requests.ERROR_STATUS_MIN:
            raise requests.decode_error(self._address, reply)
        response = io.BytesIO(reply.content)
        response.headers = {}
        yield response


class SimulatedMachine:
    """Has the interface of `real.Machine`. Faults strike `node`, and jobs run on `worker`."""

    selector = ()
    program = ("/bin/true",)

    def __init__(self, node, worker, programs):
        self._node, self._worker, self._world = node, worker, node.world
        self._programs = programs
        self.allows_timeouts = worker.allows_timeouts
        self.submit = ("submit",) if worker is node else ("submit", "--carry")
        self.logs = node.state / "logs" if worker is node else None

    def run_batch(self, words, fault):
        if fault is not None:
            self._programs.hold_after(fault.events)
        code, printed = self._cli(*words)
        if code == 0 and fault is not None and self._world.complete(self._await_moment(fault)):
            self._strike(fault.kind)
        self._programs.release()
        return printed if code else self._cli("wait", BATCH)[1]

    async def _await_moment(self, fault):
        """Returns False if the batch ends before its fault is due."""
        world, node = self._world, self._node
        ended = asyncio.create_task(node.client.ask(requests.wait(BATCH), timeout_s=WAIT_S_MAX))
        await world.until(lambda: ended.done() or self._programs.are_held, interval_s=0.002)
        if fault.kind in ("kill", "crash"):
            await world.until(self._worker.has_recorded_all_agents, interval_s=0.0005)
        await asyncio.sleep(world.plan.choice((0, 0.003, 0.5)) * world.plan.random())
        return ended.cancel()

    def _strike(self, kind):
        note(f"fault: {kind}")
        if kind == "pause" and self._programs.scenario.pauses_agents:
            self._freeze(self._worker.running_agents())
        elif kind == "pause":
            self._cli("pause", BATCH)
        elif kind == "interrupt":
            self._cli("kill", BATCH)
            self._world.complete(self._node.client.ask(requests.wait(BATCH)))
        else:
            self._world.complete(self._restart(kind))

    def _freeze(self, agents):
        if not agents:
            return
        names = [agent.job_name for agent in agents]
        self._cli("pause", *names)
        for agent in agents:
            agent.was_frozen = True
        self._programs.release()
        self._world.complete(asyncio.sleep(2 * TIMEOUT_S))
        for name in names:
            self._cli("resume", name)

    async def _restart(self, kind):
        if kind == "terminate":
            await self._node.stop()
        elif kind == "kill":
            self._node.crash()
        else:
            self._node.lose_power()
        await self._node.start()

    def delete(self, paths):
        for path in paths:
            path.unlink()

    def tasks(self):
        return self._world.complete(self._node.client.tasks(BATCH))

    def export(self):
        return self._cli("report", BATCH, "--csv")[1]

    def _cli(self, *words):
        note(f"$ maxwell {shlex.join(words)}")
        with io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) as terminal:
            with redirect_stdout(terminal), redirect_stderr(terminal):
                code = run_command_line(words)
            printed = terminal.buffer.getvalue().decode()
        note(printed)
        assert_no_traceback(printed)
        return code, printed


async def _start_nodes(world, programs, is_cluster):
    await world.start_nats()
    home = worker = _Node(world, "home", programs, is_member=is_cluster)
    await home.start()
    if is_cluster:
        worker = _Node(world, "worker", programs, is_member=True)
        await worker.start()
        await home.client.ask(node_api_models.drain("home", on=True))
    return home, worker


@contextmanager
def simulated_machine(seed, programs, *, is_cluster=False):
    world = World(seed)
    world.audit = _NoAudit()
    with world.opened(), chdir(world.root / "work"), pytest.MonkeyPatch.context() as patch:
        os.environ.update(PROVIDER_KEY)  # `opened` restores the environment.
        node, worker = world.complete(_start_nodes(world, programs, is_cluster))
        patch.setattr(sync, "SyncTransport", lambda address: _Transport(node, address))
        os.environ["MAXWELL_NODE"] = str(node.state)
        yield SimulatedMachine(node, worker, programs)
