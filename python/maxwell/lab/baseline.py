"""Runs an experiment's guests as OS processes under a conventional scheduler.

Accounting matches the market run: energy is guest CPU time times core power, and the same verifier
checks results. Metering starts when all guests are ready. The energy that the parent process uses
to read results, verify them and schedule guests is reported as `control_uj`.

A fork server (`zygote`) forks one process for each guest, which stops itself with SIGSTOP once it
is ready. The `Scheduler` then resumes the guests, while `_loop` reads their results from one pipe
each. At the end, `_flush` signals every guest to write its last results and stop itself again, so
that the CPU clocks stand still when they are read. Only then does `_kill` end the processes.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.module_resolver import resolve_module
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import LabError
from maxwell.lab.baseline_process_control import Worker
from maxwell.lab.baseline_schedulers import TICK_NS
from maxwell.lab.baseline_wasm_runner import GuestLaunchSpec
from maxwell.lab.experiment_workload import MODULES, PUBLISHED_DIR
from maxwell.lab.scheduler_comparison_result import GuestResult, Side
from maxwell.lab.zygote import LaunchRequest, LaunchResponse
from maxwell.market.line_splitter import LineSplitter

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.energy import EnergyModel
    from maxwell.lab.baseline_schedulers import Scheduler
    from maxwell.lab.experiment_workload import GuestSpec, Plan
    from maxwell.lab.result_verifier import Sponsor
    from maxwell.lab.scheduler_comparison_result import SideName

READY_S_MAX: Final = 60.0
"""Startup timeout. Loading Wasmtime and compiling the modules takes about 1 s under load."""
CHECK_NS: Final = 1_000_000_000
"""Interval between liveness checks. The experiment's guests should never exit."""
PROGRESS_INTERVAL_NS: Final = 100_000_000
READ_NS: Final = 100_000_000
"""Interval between reading and verifying results: one epoch, as in the market."""
STALL_S: Final = 60.0
"""Time without any guest CPU progress after which a run fails."""
_READ_BYTES: Final = 1 << 16
_STDERR_BYTES: Final = 4_096


class BaselineRunner:
    """Runs one baseline scheduler and kills its guest processes afterwards.

    Args:
        model: converts CPU time to energy.
        metered: whether Wasmtime counts fuel.
        directory: directory containing the list of paid results.
    """

    def __init__(
        self,
        name: SideName,
        plan: Plan,
        *,
        model: EnergyModel,
        sponsor: Sponsor,
        scheduler: Scheduler,
        metered: bool,
        directory: Path,
    ) -> None:
        self._name: SideName = name
        self._plan = plan
        self._model = model
        self._sponsor = sponsor
        self._scheduler = scheduler
        self._metered = metered
        self._directory = directory
        self._stack = ExitStack()
        self._workers: list[Worker] = []
        self._joiners: dict[int, LineSplitter] = {}  # By PID: joins pipe reads into whole lines.

    def run(self, on_joules: Callable[[int], None]) -> Side:
        """Runs until the plan's energy target is reached or no guest can run.

        Args:
            on_joules: called about ten times per second with the µJ consumed so far.

        Raises:
            LabError: MX1951 if a process fails to start or exits unexpectedly.
        """
        control_start_ns = time.process_time_ns()
        with self._stack:
            self._start()
            self._stack.callback(self._scheduler.close)
            # Runs before the scheduler closes, because only empty cgroups can be removed.
            self._stack.callback(self._kill)
            started_ns = time.monotonic_ns()
            self._loop(on_joules)
            self._flush()
            wall_ns = time.monotonic_ns() - started_ns
            used_ns = [worker.cpu_ns() for worker in self._workers]
            startup_ns = sum(worker.startup_ns for worker in self._workers)
        control_ns = time.process_time_ns() - control_start_ns + startup_ns
        return self._side(used_ns, wall_ns, control_ns)

    def _start(self) -> None:
        """Has a fork server (the zygote) start the guests. Each stops itself once it is ready."""
        cores = sorted(os.sched_getaffinity(0))
        guests = self._plan.guests()
        pipes = [os.pipe() for _ in guests]
        for read_fd, write_fd in pipes:
            self._stack.callback(os.close, read_fd)
            os.set_blocking(read_fd, False)
            os.set_inheritable(write_fd, True)
        orders = tuple(
            self._launch_spec(guest, cores[guest.lane], write_fd)
            for guest, (_, write_fd) in zip(guests, pipes, strict=True)
        )
        ours, theirs = socket.socketpair()
        self._control = ours
        self._stack.callback(ours.close)
        write_fds = [write_fd for _, write_fd in pipes]
        with theirs:
            self._zygote = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [
                    sys.executable,
                    "-m",
                    "maxwell.lab.zygote",
                    str(theirs.fileno()),
                    str(os.getpid()),
                ],
                pass_fds=(theirs.fileno(), *write_fds),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                env=child_environment(),
                start_new_session=True,
            )
        self._stack.callback(self._kill)
        for write_fd in write_fds:
            os.close(write_fd)
        order = msgspec.json.encode(LaunchRequest(metered=self._metered, guests=orders))
        with suppress(BrokenPipeError, ConnectionResetError):
            ours.sendall(len(order).to_bytes(4, "big") + order)
        pids = self._await_pids()
        for guest, pid, (read_fd, _) in zip(guests, pids, pipes, strict=True):
            self._workers.append(Worker(guest, pid, read_fd))
            self._joiners[pid] = LineSplitter()
        self._await_stopped("timed out during start-up")
        for worker in self._workers:
            worker.reset_clock()

    def _launch_spec(self, guest: GuestSpec, core: int, write_fd: int) -> GuestLaunchSpec:
        return GuestLaunchSpec(
            name=guest.name,
            module=str(resolve_module(MODULES[guest.kind], Path.cwd())),
            args=guest.args,
            core=core,
            report_fd=write_fd,
            directories=((PUBLISHED_DIR, str(self._directory)),)
            if guest.kind == "imitator"
            else (),
        )

    def _await_pids(self) -> tuple[int, ...]:
        self._control.settimeout(READY_S_MAX)
        data = b""
        try:
            while not data.endswith(b"\n"):
                piece = self._control.recv(_READ_BYTES)
                if not piece:
                    raise self._failed("Wasmtime failed to start")
                data += piece
        except TimeoutError:
            raise self._failed("timed out waiting for Wasmtime to start") from None
        except ConnectionResetError:
            raise self._failed("Wasmtime failed to start") from None
        return msgspec.json.decode(data, type=LaunchResponse).pids

    def _loop(self, on_joules: Callable[[int], None]) -> None:
        lanes: list[list[Worker]] = [[] for _ in range(self._plan.cores)]
        for worker in self._workers:
            lanes[worker.spec.lane].append(worker)
        next_tick = next_read = next_show = next_check = time.monotonic_ns()
        best_uj, moved_s = 0, time.monotonic()  # The energy so far, and when it last grew.
        self._scheduler.start(lanes)
        while True:
            # Poll instead of blocking on the pipes: waking a blocked reader would cost the guest
            # CPU time on every report. A pipe buffers about 4,000 reports.
            time.sleep(max(0, next_tick - time.monotonic_ns()) / 1e9)
            now = time.monotonic_ns()
            next_tick = max(next_tick + TICK_NS, now)
            if not self._scheduler.tick(now):
                return
            burned_uj = self._model.cpu_energy_uj(sum(worker.cpu_ns() for worker in self._workers))
            if burned_uj >= self._plan.target_uj and self._sponsor.has_enough_results:
                return
            if burned_uj > best_uj:
                best_uj, moved_s = burned_uj, time.monotonic()
            elif time.monotonic() - moved_s > STALL_S:
                raise self._failed(f"no process received CPU time for {STALL_S:.0f} s")
            if now >= next_read:
                next_read = now + READ_NS
                self._read()
            if now >= next_show:
                next_show = now + PROGRESS_INTERVAL_NS
                on_joules(burned_uj)
            if now >= next_check:
                next_check = now + CHECK_NS
                self._check_alive(self._workers)

    def _flush(self) -> None:
        """Stops all workloads and collects their final results, charging them for the CPU time."""
        for worker in self._workers:
            if worker.outcome == "survived":
                worker.flush()
        self._await_stopped("did not stop before the timeout")
        while self._read():
            pass

    def _await_stopped(self, timeout_message: str) -> None:
        """Waits for all guests to stop themselves, draining their pipes meanwhile."""
        deadline = time.monotonic() + READY_S_MAX
        waiting = list(self._workers)
        while waiting:
            waiting = [worker for worker in waiting if worker.state() != "T"]
            self._check_alive(waiting)
            if time.monotonic() > deadline:
                raise self._failed(f"{waiting[0].spec.name} {timeout_message}")
            if waiting:
                self._read()
                time.sleep(0.002)

    def _check_alive(self, workers: list[Worker]) -> None:
        for worker in workers:
            if worker.state() in {"Z", "X"}:
                raise self._failed(f"{worker.spec.name} exited unexpectedly")

    def _read(self) -> bool:
        """Verifies up to 64 KiB of results per guest; returns whether any data was read.

        The limit prevents a guest that floods its pipe from delaying scheduler ticks.
        """
        found = False
        for worker in self._workers:
            try:
                data = os.read(worker.read_fd, _READ_BYTES)
            except BlockingIOError:
                continue
            found = found or bool(data)
            for line in self._joiners[worker.pid].feed(data):
                self._sponsor.judge(worker.spec.name, line)
        return found

    def _kill(self) -> None:
        """Kills the fork server (zygote) and the workloads in its process group, then reaps it."""
        if self._zygote.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._zygote.pid, signal.SIGKILL)
        if self._zygote.stderr is not None and not self._zygote.stderr.closed:
            self._zygote.wait()
            self._zygote.stderr.close()

    def _failed(self, what: str) -> LabError:
        """Kills all guests and returns an error that includes the last line written to stderr."""
        with suppress(ProcessLookupError):
            os.killpg(self._zygote.pid, signal.SIGKILL)
        assert self._zygote.stderr is not None
        stderr_text = self._zygote.stderr.read(_STDERR_BYTES).decode("utf-8", "replace").strip()
        last = stderr_text.rpartition("\n")[2]
        return LabError(
            f"lab: scheduler {self._name!r} failed: {what}" + (f": {last}" if last else ""),
            code="MX1951",
            hint="run `maxwell doctor`, and check the machine's memory and process limits",
        )

    def _side(self, used_ns: list[int], wall_ns: int, control_ns: int) -> Side:
        guests = tuple(
            GuestResult(
                name=worker.spec.name,
                kind=worker.spec.kind,
                outcome=worker.outcome,
                energy_uj=self._model.cpu_energy_uj(ns),
                results=len(self._sponsor.paid.get(worker.spec.name, ())),
                wrong=self._sponsor.wrong[worker.spec.name],
            )
            for worker, ns in zip(self._workers, used_ns, strict=True)
        )
        parasites_ns = sum(
            ns for worker, ns in zip(self._workers, used_ns, strict=True) if worker.spec.is_parasite
        )
        return Side(
            side=self._name,
            scheduler=self._scheduler.description,
            results=self._sponsor.results,
            energy_uj=self._model.cpu_energy_uj(sum(used_ns)),
            control_uj=self._model.cpu_energy_uj(control_ns),
            parasites_uj=self._model.cpu_energy_uj(parasites_ns),
            wall_ns=wall_ns,
            guests=guests,
        )
