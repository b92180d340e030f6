"""A simulated machine that runs the real daemon, and the faults that it can suffer."""

import asyncio
import os
import shutil
from contextlib import ExitStack, closing, contextmanager, suppress

from maxwell.cluster.member import ATTEMPTS_FILE
from maxwell.config import parse_node
from maxwell.config.table_reader import Source
from maxwell.errors import MaxwellError
from maxwell.node.main_loop import Daemon
from maxwell.records.api.state_dir import StateDirectory
from maxwell.records.attempts import FENCE_VARIABLE
from support.simulation.client import Client
from support.simulation.machine.clock import SimulatedClock
from support.simulation.machine.disk import Crash, Disk
from support.simulation.machine.host import SimulatedHost
from support.simulation.machine.processes import Process
from support.simulation.machine.programs import Attempt
from support.simulation.machine.supervisors import outlive_cells

STEP_S = (0.0001, 0.002)
"""The range of the time that the engine takes to react."""
GAP_NS_MAX = 80_000_000
"""The CPU time that a command can use between its daemon's crash and its own death."""
API_EXIT_S = 5


class Node:
    """One machine. `settings` are the keys of `[node]`; `environ` adds to its daemon's variables.

    Attributes:
        daemon: the running daemon's `DaemonLoop`, or None.
        client: sends requests as the node's owner.
        is_destroyed: whether the machine and its disk are gone for good.
        has_had_faults: whether it may have failed to report an exit, or been taken for dead.
    """

    def __init__(self, world, name, *, is_member=True, environ=(), **settings):
        self.world, self.name = world, name
        self.loop, self.nats, self._rng = world.loop, world.nats, world.rng
        self.core_power_mw, self.compile_s = world.core_power_mw, 0.02
        self.state = world.root / name / "state"
        self.shared_directory = world.root / name / "shm"
        self.shared_directory.mkdir(parents=True)
        self.config = parse_node({"cells": 2, **settings}, source=Source("simulation"), cpus=16)
        self.first_budget_uj = self.config.budget_uj or 0
        self.clock = SimulatedClock(self.loop, name, world.unix_s)
        self.disk = Disk(lambda: self._on_commit(is_durable=False), self._on_durable)
        self.client = Client(self)
        self.shared_memory, self.supervisors, self.usage_prefix = {}, [], ""
        self.daemon = self.api = self.cells = self.gateway = self.engine_process = None
        self.is_member, self.is_destroyed, self.has_had_faults = is_member, False, False
        self._environ = dict(environ)
        self.overhead_ns = 0
        """The CPU time of the node itself, which a power cap deducts from the income."""
        self.provider_error = ""
        """Why the machine cannot connect to the provider; empty if it can."""
        self.gateway_outlives_engine = False
        """Whether the gateway reads its last replies after a crash. systemd kills it instead."""
        self._orphans = []
        self._stack = ExitStack()
        self._processes = []
        self._timer, self._is_woken, self._is_stopping = None, False, False
        self._unrecorded = []
        self._commit_fault = None

    @property
    def is_up(self):
        return self.daemon is not None

    @property
    def ledger(self):
        return self.daemon.engine.economy.ledger

    def note(self, text):
        self.world.note(f"{self.name}: {text}")

    def new_process(self, role):
        surroundings = self._with_environ if self._environ else self.disk.surroundings
        process = Process(self.loop, f"{self.name} {role}", surroundings)
        self._processes.append(process)
        return process

    @contextmanager
    def _with_environ(self):
        os.environ.update(self._environ)
        try:
            with self.disk.surroundings():
                yield
        finally:
            for name in self._environ:
                del os.environ[name]

    # The daemon.

    async def start(self):
        """Starts the daemon if it is down. Like systemd, retries while the disk is full."""
        while not (self.is_up or self.is_destroyed):
            if self.engine_process is None or not self.engine_process.is_alive:
                self.engine_process = self.new_process("engine")
                self.engine_process.call_later(0, self._guard, self._boot)
            await asyncio.sleep(0.001)
            if not self.is_up:
                await asyncio.sleep(1)

    def _boot(self):
        self.note("starts")
        self._is_stopping, self.cells, self.supervisors = False, None, []
        cluster = {"url": "nats://simulated", "name": self.name, "state": str(self.state)}
        cluster["env_key_file"] = self.world.env_key_file
        state = self._stack.enter_context(closing(StateDirectory(self.state)))
        daemon = Daemon(
            self.config,
            state,
            cluster=cluster if self.is_member else None,
            host=SimulatedHost(self),
        )
        self.daemon = daemon.boot(self._stack, self.world.root)
        self.api.announce_ready()
        self._is_woken = False
        self.wake()

    def wake(self, descriptor=None):
        """Makes the engine take a step soon, as a readable descriptor does."""
        if self.cells is not None:
            is_only = not self._is_woken or self.cells.only_ready_fd == descriptor
            self.cells.only_ready_fd = descriptor if is_only else None
        if self.daemon is not None and not self._is_woken:
            self._is_woken = True
            self._schedule(0)

    def _schedule(self, wait_s):
        if self._timer is not None:
            self._timer.cancel()
        delay_s = wait_s + self._rng.uniform(*STEP_S)
        self._timer = self.engine_process.call_later(delay_s, self._guard, self._step)

    def _step(self):
        daemon, self._is_woken = self.daemon, False
        daemon.step(0)
        self.cells.only_ready_fd = None
        self.world.audit.after_step(self)
        if self._is_stopping:
            daemon.drain()
        if daemon.is_drained:
            daemon.shut_down()
            self.world.audit.check_minting(self)  # An idle node pays out its income only now.
            self.note("has stopped")
            self._exit()
        else:
            wait_s = daemon.wait_s()
            if not self._is_woken:
                self._schedule(wait_s)

    def _guard(self, work):
        try:
            work()
        except Crash as crash:
            crash.args[0]()
        except Exception as error:
            self.on_failure("the engine", error)
            self.crash_engine()

    def on_failure(self, process, error):
        """Handles an exception that ends a process. Only a full disk excuses one."""
        if self.disk.lacks_space and isinstance(error, MaxwellError | OSError):
            self.note(f"{process} exits: {error}")
        else:
            self.world.fail_with(f"{process} of node {self.name} failed", error)

    def _exit(self):
        """Releases what Linux would when the engine's process ends."""
        self.daemon = None
        self.engine_process.kill()
        try:
            self._stack.close()
        finally:
            now_ns = self.clock.wall_ns()
            for path in self.state.glob("node.db*"):
                os.utime(path, ns=(now_ns, now_ns))

    async def stop(self):
        """Shuts the daemon down, as SIGTERM does."""
        self.note("is told to stop")
        self._is_stopping, process = True, self.engine_process
        self.wake()
        await self.world.until(lambda: not process.is_alive)
        api = self.api.process
        with suppress(TimeoutError):
            await self.world.until(lambda: not api.is_alive, timeout_s=API_EXIT_S)
        api.kill()

    # Faults.

    def crash_engine(self):
        """Kills the engine. Its cells and jobs die too, and its API process leaves the cluster."""
        if self.engine_process is None or not self.engine_process.is_alive:
            return
        self.note("its engine dies")
        self.has_had_faults = True
        self._commit_fault = None
        if self.api is not None:
            self.api.disconnect()
        if self.gateway_outlives_engine and self.is_up:
            self._orphans.append(Process(self.loop, f"{self.name} gateway"))
            self.gateway.outlive_engine(self._orphans[-1])
        for supervisor in self.supervisors:
            gap_ns = self._rng.randrange(GAP_NS_MAX)
            with suppress(OSError):  # The limit that stands for a full disk also covers tmpfs.
                outlive_cells(supervisor, self.usage_prefix, self.core_power_mw, gap_ns)
        for attempt in self._unrecorded:
            attempt.has_crashed = attempt.is_reported = True
            self.end(attempt, "its daemon died")
        with suppress(MaxwellError, OSError):
            self._exit()

    def crash_api(self):
        """Kills the API process, which the engine then replaces."""
        if self.api is not None:
            self.note("its API process dies")
            self.has_had_faults = True
            self.api.process.kill()

    def crash(self):
        """Kills all of the daemon's processes at once."""
        self.crash_api()
        self.crash_engine()

    def lose_power(self):
        """Crashes the machine, which loses its shared memory and writes that were not synced."""
        self.note("loses power")
        self.crash()
        for orphan in self._orphans:
            orphan.kill()
        for attempt in self._unrecorded:
            attempt.has_lost_meter = True
        self.shared_memory.clear()
        shutil.rmtree(self.shared_directory)
        self.shared_directory.mkdir()
        with suppress(FileNotFoundError):
            size = (journal := self.state / ATTEMPTS_FILE).stat().st_size
            os.truncate(journal, max(0, size - self._rng.choice((0, 10, 100))))
        self.clock.reboot()

    def destroy(self):
        self.lose_power()
        self.note("is destroyed")
        self.is_destroyed = True

    def crash_cell(self):
        if self.is_up:
            cell = self._rng.choice(self.cells.cells)
            self.note(f"cell {cell.number} dies")
            self.cells.crash(cell)

    def fail_at_commit(self, fault, *, count=1, is_durable=False):
        """Calls `fault`, which must kill the engine, just before or after its `count`th commit."""
        self._commit_fault = [count, is_durable, fault]

    def _on_commit(self, *, is_durable):
        planned = self._commit_fault
        if planned is not None and planned[1] == is_durable:
            planned[0] -= 1
            if not planned[0]:
                raise Crash(planned[2])

    def _on_durable(self):
        for attempt in self._unrecorded:
            attempt.is_recorded = attempt.is_reported
        self._unrecorded = [attempt for attempt in self._unrecorded if not attempt.is_recorded]
        self._on_commit(is_durable=True)

    def pause(self, *roles):
        """Stops the processes with these roles, or else all, as SIGSTOP does."""
        self.note(f"pauses {' and '.join(roles) or 'all processes'}")
        self.has_had_faults = True
        for process in self._processes:
            if not roles or process.name.split()[1] in roles:
                process.pause()

    def resume(self):
        self.note("resumes")
        self._processes = [process for process in self._processes if process.is_alive]
        for process in self._processes:
            process.resume()

    def clear_faults(self):
        self.disk.is_full = self.disk.is_on_reserve = False
        self._commit_fault = None
        self.resume()

    # Job events.

    def new_attempt(self, key, environ, supervisor):
        return Attempt(self.world.job_of(key, environ), self)

    def begin(self, key, environ, supervisor=None):
        """Starts the program that `key` and a batch's index identify."""
        attempt = self.new_attempt(key, environ, supervisor)
        job = attempt.job
        # A node that was paused may start an attempt that has been replaced. It must not run.
        attempt.is_superseded = 0 < int(environ.get(FENCE_VARIABLE, 0)) < job.stored_fence
        job.attempts.insert(0 if attempt.is_superseded else len(job.attempts), attempt)
        self._unrecorded.append(attempt)
        self.world.note(f"{attempt} starts")
        self.world.audit.on_start(attempt)
        return attempt

    def on_run(self, attempt):
        self.world.audit.on_run(attempt)

    def on_call(self, attempt, call):
        attempt.calls.append(call)
        self.world.note(f"{attempt} calls a model")
        self.world.audit.on_call(attempt)
        for limit in self.world.limits:
            limit.on_call(self, attempt.job, call)

    def end(self, attempt, how):
        if attempt.is_running:
            attempt.is_running = False
            self.world.note(f"{attempt} ends after {attempt.cpu_ns} ns of CPU time: {how}")
