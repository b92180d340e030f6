"""Keeps the shared processes of each batch on this node, and passes on their bills and warnings.

A shared process has no lease, so the batch's next process to exit carries its charges. The account
pays them when that process's lease closes (`Economy.close`), after every limit has been applied.
They travel beside the process's own bill, as `preload_bill`, to the usage report, the paying node
and the batch's totals.

The CPU time of shared processes belongs in `ProcessDriver.cpu_ns`. Charges that are added after the
batch's last exit on this node are never collected, so `before_exit` samples the processes first.

`launch` passes a Python job to `_fork`. If a *launcher* such as `uv run` starts the job, then
`_ask_launcher` first runs that once, to learn which Python it starts.
"""

from __future__ import annotations

import selectors
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.drivers.process.preload.launcher import (
    Choice,
    Launcher,
    LauncherProfile,
    launcher_profile_of,
)
from maxwell.engine.drivers.process.preload.preloader import (
    Owner,
    Preloader,
    Turn,
    ordinary_start_warning,
)
from maxwell.engine.drivers.process.preload.profile import Profile, profile_of
from maxwell.errors import ConfigError
from maxwell.records.function_command import function_of
from maxwell.records.preload_bill import PreloadBill, add_preload_bills
from maxwell.runtimes.command.confine.launcher_sandbox import launcher_obstacle
from maxwell.runtimes.command.confine.shared_sandbox import shared_sandbox, sharing_obstacle
from maxwell.runtimes.command.preload.command import (
    NOT_PYTHON,
    PythonCommand,
    launched_program,
    python_command,
)
from maxwell.runtimes.command.preload.import_scan import import_weight
from maxwell.runtimes.command.preload.launchers import LaunchedCommand
from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.config import JobRequest
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.drivers.process.launch_setup import LaunchSpec
    from maxwell.runtimes.command.fork_client import ForkClient

PROFILES_MAX: Final = 16
"""The shared processes of a batch: enough for a command and a judge on each of eight GPUs."""
WARNINGS_MAX: Final = 4
"""Leaves room for other warnings among the ten that a batch reports."""
IDLE_NS_MAX: Final = 10 * NS_PER_S
"""How long shared processes wait for a job. A node is not told when another node's batch ends."""
LIGHT_STARTS_MAX: Final = 32
"""The ordinary starts with light imports that cost about twice as much as a shared process."""
_WARNING_LENGTH_MAX: Final = 400
_TOO_MANY_PROFILES: Final = (
    f"the tasks have more than {PROFILES_MAX} different interpreters or environments"
)


class _Batch:
    """The shared processes of one batch."""

    def __init__(self) -> None:
        self.owed: PreloadBill | None = None
        """Their charges on this node that no process has taken yet."""
        self.preloaders: Final[dict[Profile, Preloader]] = {}
        self.launchers: Final[dict[LauncherProfile, Launcher]] = {}
        self.pids: Final[set[int]] = set()
        """Its processes that have not exited."""
        self.last_exit_ns = 0
        self.light_starts = 0
        self.explains = False
        """Whether its user has asked for `--preload`, and is told what could not be shared."""
        self._warnings: list[str] = []
        self._reported = 0

    def warn(self, text: str) -> None:
        text = "".join(filter(str.isprintable, text[:_WARNING_LENGTH_MAX]))
        if self.explains and text not in self._warnings and len(self._warnings) < WARNINGS_MAX:
            self._warnings.append(text)

    def would_gain(self, command: PythonCommand, cwd: str) -> bool:
        """Returns whether a fork pays: with heavy imports, or after many jobs with light ones."""
        weight = import_weight(command, cwd)
        if weight == "light":
            self.light_starts += 1
            return self.light_starts > LIGHT_STARTS_MAX
        return weight == "heavy"

    def take_warnings(self) -> list[str]:
        new = self._warnings[self._reported :]
        self._reported = len(self._warnings)
        return new


class _Job(NamedTuple):
    """A job that has yet to start, with the arguments of `PreloadSubsystem.launch`."""

    batch: _Batch
    entry: ProcessEntry
    launch: LaunchSpec
    cwd: str
    start: Callable[[LaunchSpec], None]

    def delayed(self) -> _Job:
        return self._replace(launch=self.launch._replace(is_delayed=True))

    def start_ordinarily(self, reason: str) -> None:
        is_judge = self.entry.job.is_judge
        if reason not in NOT_PYTHON or _is_meant_to_fork(self.entry.config, is_judge=is_judge):
            self.batch.warn(ordinary_start_warning(reason, is_judge=is_judge))
        self.start(self.launch)


class PreloadSubsystem(Subsystem):
    """Starts the jobs that may share imports for the process driver, which must be polled first.

    Args:
        forks: the driver's fork server.
        directory: a private directory for sockets.

    Attributes:
        cpu_ns: the CPU time of all shared processes so far.
        power_mw: the power of a busy core, which the driver keeps equal to that of its commands.
    """

    def __init__(self, engine: EngineContext, forks: ForkClient, directory: Path) -> None:
        self._engine = engine
        self._forks = forks
        self.directory: Final = directory
        self._selector = selectors.EpollSelector()
        self._batches: dict[str, _Batch] = {}
        self._socket_numbers = count()
        self.cpu_ns = 0
        self.power_mw = 0

    @property
    def poll_fd(self) -> int:
        return self._selector.fileno()

    def launch(
        self, entry: ProcessEntry, launch: LaunchSpec, cwd: str, start: Callable[[LaunchSpec], None]
    ) -> None:
        """Calls `start` when the job can be forked, or cannot be. It is dropped if the job ends."""
        name = entry.config.batch_name
        if name not in self._batches:
            self._batches[name] = _Batch()
        batch = self._batches[name]
        batch.pids.add(entry.pid)
        batch.explains = entry.config.preload
        job = _Job(batch, entry, launch, cwd, start)
        program = launch.sandboxed or launch
        command = python_command(program.argv, program.environ, cwd)
        if isinstance(command, str):
            job.start_ordinarily(command)
        elif isinstance(command, LaunchedCommand):
            self._ask_launcher(job, command)
        elif entry.config.preload or batch.would_gain(command, cwd):
            self._fork(job, command)
        else:
            start(launch)

    def _ask_launcher(self, job: _Job, command: LaunchedCommand) -> None:
        launcher = self._launcher(job, command)
        if isinstance(launcher, str):
            job.start_ordinarily(launcher)
        elif launcher.outcome is None:
            launcher.hold(job.entry, partial(self._follow_launcher, job.delayed(), command))
        else:
            self._follow_launcher(job, command, launcher.outcome)

    def _follow_launcher(self, job: _Job, command: LaunchedCommand, choice: Choice | str) -> None:
        if isinstance(choice, str):
            job.start_ordinarily(choice)
            return
        environ = choice.applied_to(command.environ)
        program = launched_program(command, choice.program, environ, job.cwd)
        if isinstance(program, str):
            job.start_ordinarily(program)
        else:
            self._fork(job, program)

    def _launcher(self, job: _Job, command: LaunchedCommand) -> Launcher | str:
        """Returns the launcher of a job's profile, or why it has none."""
        mounts = job.launch.sandboxed.mounts if job.launch.sandboxed else None
        if mounts and (obstacle := launcher_obstacle(mounts, command)):
            return obstacle
        launchers = job.batch.launchers
        profile = launcher_profile_of(job.entry, command, job.cwd)
        if isinstance(profile, str):
            return profile
        if profile not in launchers:
            if len(launchers) == PROFILES_MAX:
                return _TOO_MANY_PROFILES
            try:
                launchers[profile] = Launcher(self._owner(job.batch), profile, mounts)
            except (OSError, ConfigError) as error:
                return f"its launcher could not start: {error}"
        return launchers[profile]

    def _fork(self, job: _Job, command: PythonCommand) -> None:
        launch = job.launch
        preloader = self._preloader(job, command)
        if isinstance(preloader, str):
            job.start_ordinarily(preloader)
            return
        spec = command.fork_spec()

        def start(turn: Turn) -> None:
            due = job.delayed().launch if turn.is_delayed else launch
            job.start(_forked(due, spec, preloader, turn.shared_pid) if turn.shared_pid else due)

        preloader.add(job.entry, start)

    def _preloader(self, job: _Job, command: PythonCommand) -> Preloader | str:
        """Returns the preloader of a job's profile, or why it has none."""
        batch, sandboxed = job.batch, job.launch.sandboxed
        node, cores = self._engine.config, job.entry.config.cores
        if cores == ALL_CORES or node.scheduler != "freezer":
            cores = node.cells
        profile = profile_of(job.entry, command, job.cwd, cores)
        if isinstance(profile, str):
            return profile
        if sandboxed and (obstacle := sharing_obstacle(sandboxed, command.interpreter)):
            return obstacle
        if profile in batch.preloaders:
            return batch.preloaders[profile]
        if len(batch.preloaders) == PROFILES_MAX:
            return _TOO_MANY_PROFILES
        report_path = self.directory / f"preload-{next(self._socket_numbers)}"
        try:
            sandbox = shared_sandbox(sandboxed, command.interpreter) if sandboxed else ()
            batch.preloaders[profile] = Preloader(self._owner(batch), profile, report_path, sandbox)
        except (OSError, ConfigError) as error:
            return f"its shared process could not start: {error}"
        return batch.preloaders[profile]

    def _owner(self, batch: _Batch) -> Owner:
        return Owner(
            clock=self._engine.clock,
            forks=self._forks,
            selector=self._selector,
            empty_directory=self.directory / "empty",
            warn=batch.warn,
            charge=partial(self._charge, batch),
        )

    def _charge(self, batch: _Batch, cpu_ns: int, rent_credits: int) -> None:
        self.cpu_ns += cpu_ns
        energy_uj = cpu_ns * self.power_mw // PPM
        assert min(energy_uj, rent_credits) >= 0, "BUG: a shared process's usage has decreased"
        if energy_uj or rent_credits:
            batch.owed = add_preload_bills(batch.owed, PreloadBill(energy_uj, rent_credits))
            self._engine.energy.shared_uj += energy_uj

    def poll(self) -> None:
        """Handles messages, and starts the jobs that need wait no longer."""
        if not self._batches:
            return
        for key, _ in self._selector.select(0):
            key.data()
        if self._engine.stopping is not None:
            return
        for batch in list(self._batches.values()):
            for launcher in list(batch.launchers.values()):
                launcher.advance()
            for preloader in list(batch.preloaders.values()):
                preloader.advance()

    def on_epoch(self) -> None:
        """Ends the shared processes that have had no job for a while."""
        now_ns = self._engine.clock.elapsed_ns
        for name, batch in list(self._batches.items()):
            if now_ns - batch.last_exit_ns > IDLE_NS_MAX:
                self.end_batch(name)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Attaches the shared processes' charges and warnings so far to a job that is exiting."""
        batch = self._batches.get(entry.config.batch_name)
        if batch is None or entry.pid not in batch.pids:
            return
        batch.pids.remove(entry.pid)
        batch.last_exit_ns = self._engine.clock.elapsed_ns
        for preloader in batch.preloaders.values():
            preloader.measure()
        entry.bill.preload = add_preload_bills(entry.bill.preload, batch.owed)
        batch.owed = None
        entry.warnings += batch.take_warnings()

    def end_batch(self, name: str) -> None:
        """Ends a batch's shared processes, unless it still has a job on this node."""
        if name in self._batches and not self._batches[name].pids:
            batch = self._batches.pop(name)
            for process in (*batch.preloaders.values(), *batch.launchers.values()):
                process.close()

    def close(self) -> None:
        for name, batch in list(self._batches.items()):
            batch.pids.clear()
            self.end_batch(name)
        self._selector.close()


def _forked(launch: LaunchSpec, spec: bytes, preloader: Preloader, shared_pid: int) -> LaunchSpec:
    if launch.sandboxed is None:
        return launch._replace(shared_pid=shared_pid, fork_spec=spec)
    sockets = preloader.fork_path, preloader.report_path
    return launch._replace(fork_sockets=sockets, fork_spec=spec)


def _is_meant_to_fork(config: JobRequest, *, is_judge: bool) -> bool:
    """Returns whether `--preload` was meant for this program, and not for the job's other one."""
    return "python" in config.judge if is_judge else function_of(config.judge) is None
