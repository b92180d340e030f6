"""Runs a launcher, such as `uv run`, once for all jobs that it would start alike.

The launcher runs with `launcher_probe` as its `PYTHONPATH`. The Python that it starts then only
prints its program and its variables, each ended by a NUL and the last by two, and waits for the
end of its input. That report becomes the `Choice` with which jobs are forked without the launcher.
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.tasks import DIRECTORY_VARIABLE
from maxwell.engine.drivers.process.preload.preloader import REPLY_NS_MAX
from maxwell.engine.drivers.process.preload.profile import varying_variables, withheld_variables
from maxwell.engine.drivers.process.preload.shared_process import cpu_ns_of
from maxwell.runtimes.command.confine.launcher_sandbox import launcher_sandbox
from maxwell.runtimes.command.preload.interpreter import boot
from maxwell.runtimes.command.preload.launchers import LAUNCHER_VARIABLES
from maxwell.runtimes.command.process_tree import children_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.process.preload.preloader import Owner
    from maxwell.runtimes.command.confine.mounts import MountPlan
    from maxwell.runtimes.command.preload.launchers import LaunchedCommand

_PROBE_DIRECTORY: Final = os.path.join(boot.DIRECTORY, "launcher_probe")
_PROBE_ARGUMENT: Final = "--maxwell-launcher-probe"
_OWN_VARIABLES: Final = frozenset({"OLDPWD", "PWD", "PYTHONPATH", "_"})
"""The variables that describe the probe, instead of the launcher's choice."""
_REPORT_BYTES_MAX: Final = 4 << 20
"""Twice what Linux usually allows for arguments and variables."""
_EXIT_WAIT_S: Final = 1.0


class LauncherProfile(NamedTuple):
    """All that a launcher is told. Like a shared process, it gets no key or column."""

    is_judge: bool
    argv: tuple[str, ...]
    variables: frozenset[tuple[str, str]]
    directory: str
    umask: int | None


class Choice(NamedTuple):
    """How a launcher starts Python."""

    program: str
    changes: Mapping[str, str | None]
    """The variables that it sets, or removes."""

    def applied_to(self, environ: Mapping[str, str]) -> dict[str, str]:
        changed = {**environ, **self.changes}
        return {name: value for name, value in changed.items() if value is not None}


def launcher_profile_of(
    entry: ProcessEntry, command: LaunchedCommand, cwd: str
) -> LauncherProfile | str:
    """Returns a job's profile, or why the job has to run its launcher itself."""
    varying = varying_variables(entry.config, command)
    withheld = withheld_variables(command.environ, varying)
    for name in sorted(filter(LAUNCHER_VARIABLES.fullmatch, withheld)):
        return f"its launcher reads {name}, which is secret or differs between tasks"
    directory = cwd
    if DIRECTORY_VARIABLE in varying:
        directory = _nearest_with(command.settings_files, own := os.path.realpath(cwd))
        paths = (os.path.join(cwd, word) for word in command.probe[1:])
        if directory == own or any(_exists_within(path, own) for path in paths):
            return "each task has its own project"
    return LauncherProfile(
        is_judge=entry.job.is_judge,
        argv=command.probe,
        variables=frozenset(item for item in command.environ.items() if item[0] not in withheld),
        directory=directory,
        umask=entry.config.umask,
    )


def _nearest_with(names: Sequence[str], directory: str) -> str:
    while directory != "/" and not any(os.path.exists(f"{directory}/{name}") for name in names):
        directory = os.path.dirname(directory)
    return directory


def _exists_within(path: str, directory: str) -> bool:
    return os.path.exists(path) and f"{os.path.realpath(path)}/".startswith(f"{directory}/")


def _start(
    profile: LauncherProfile, environ: Mapping[str, str], mounts: MountPlan | None
) -> subprocess.Popen[bytes]:
    """Starts a launcher in a new session, with pipes for its input and output."""
    sandbox = launcher_sandbox(mounts, _PROBE_DIRECTORY) if mounts else nullcontext(((), ()))
    with sandbox as (words, descriptors):
        return subprocess.Popen(  # noqa: S603 - the job's own command
            (*words, *profile.argv, _PROBE_ARGUMENT),
            env=environ,
            cwd="/" if mounts else profile.directory,
            umask=-1 if profile.umask is None else profile.umask,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
        )


class Launcher:
    """Holds a profile's jobs until its launcher has chosen.

    Args:
        mounts: what the sandbox of the profile's first job shows, if it is confined.

    Attributes:
        outcome: the launcher's choice, or why there is none; None while it runs.

    Raises:
        OSError: the launcher cannot start.
        ConfigError: it cannot be confined.
    """

    def __init__(self, owner: Owner, profile: LauncherProfile, mounts: MountPlan | None) -> None:
        self._owner = owner
        self._environ = {**dict(profile.variables), "PYTHONPATH": _PROBE_DIRECTORY}
        self._process = _start(profile, self._environ, mounts)
        assert self._process.stdout is not None, "BUG: the launcher has no pipe"
        self._output = self._process.stdout
        owner.selector.register(self._output, selectors.EVENT_READ, self._read)
        self._due_ns = owner.clock.elapsed_ns + REPLY_NS_MAX
        self._report = b""
        self.outcome: Choice | str | None = None
        self._held: list[tuple[ProcessEntry, Callable[[Choice | str], None]]] = []

    def hold(self, entry: ProcessEntry, resume: Callable[[Choice | str], None]) -> None:
        """Calls `resume` with the outcome, once there is one."""
        entry.waits.for_libraries = True
        self._held.append((entry, resume))

    def advance(self) -> None:
        if self.outcome is None and self._owner.clock.elapsed_ns > self._due_ns:
            self._finish("its launcher does not respond")
        while self.outcome is not None and self._held:
            entry, resume = self._held.pop(0)
            entry.waits.for_libraries = False
            if entry.exit_status is None:
                resume(self.outcome)

    def _read(self) -> None:
        data = os.read(self._output.fileno(), _REPORT_BYTES_MAX)
        self._report += data
        if not data or len(self._report) > _REPORT_BYTES_MAX:
            self._finish("its launcher fails outside a task")
        elif self._report.endswith(b"\0\0"):
            self._finish(self._choice())

    def _choice(self) -> Choice | str:
        program, *pairs = os.fsdecode(self._report[:-2]).split("\0")
        found = {name: value for name, _, value in (pair.partition("=") for pair in pairs)}
        if found.get("PYTHONPATH") != _PROBE_DIRECTORY:
            return "its launcher changes PYTHONPATH"
        changed = {name for name, _ in found.items() ^ self._environ.items()} - _OWN_VARIABLES
        return Choice(program, {name: found.get(name) for name in sorted(changed)})

    def _finish(self, outcome: Choice | str) -> None:
        self.outcome = outcome
        self._owner.selector.unregister(self._output)
        pid = self._process.pid  # That of bubblewrap, if the launcher is confined.
        self._owner.charge(sum(map(cpu_ns_of, (pid, *children_of(pid)))), 0)
        if isinstance(outcome, str):
            self._kill()

    def _kill(self) -> None:
        with suppress(OSError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Lets the launcher exit, after which a temporary environment is gone."""
        if self.outcome is None:
            self._finish("its batch has ended")
        assert self._process.stdin is not None, "BUG: the launcher has no pipe"
        self._process.stdin.close()
        self._output.close()
        try:
            self._process.wait(_EXIT_WAIT_S)
        except subprocess.TimeoutExpired:
            self._kill()
            self._process.wait()
