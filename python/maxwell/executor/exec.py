"""Sets up signals and limits in the supervisor's child, then execs the command."""

from __future__ import annotations

import ctypes
import errno
import os
import resource
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn, cast

from maxwell.executor.process_tree import ProcessTree, user_thread_count
from maxwell.executor.supervisor_protocol import CONFINED
from maxwell.executor.watchdog import COMMAND_SIGNALS

if TYPE_CHECKING:
    import signal
    from collections.abc import Collection, Mapping

    from maxwell.executor.cgroups import Cgroup
    from maxwell.executor.runner_link import RunnerLink
else:
    import _signal as signal  # The public module's enum conversions slow down every launch.

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_PR_SET_THP_DISABLE: Final = 41
_STACKS_BYTES: Final = 8 << 30
"""Room for 1,024 default thread stacks, which `RLIMIT_DATA` counts even if they are untouched."""
_PRCTL: Final = ctypes.CDLL(None).prctl
_NEVER_INHERITED: Final = frozenset({signal.SIGTERM, signal.SIGCHLD})
"""Signals that are always reset to their defaults. SIGTERM warns the command of a limit, and
ignoring SIGCHLD would lose the CPU time of its children.
"""


def exec_command(
    settings: Mapping[str, object],
    tree: Cgroup | ProcessTree,
    mask: Collection[int],
    pipes: tuple[int, int, int],
    runner: RunnerLink | None,
) -> NoReturn:
    """Prepares this process and execs the command.

    Args:
        settings: the launch settings sent by `SupervisorHandle.prepare`.
        tree: the cgroup or process tree that meters the command.
        mask: signals that were blocked when the supervisor started.
        pipes: three descriptors. The first reports that this process has joined the cgroup,
            followed by its page fault count. The second delivers the start request, and the third
            reports the errno of a failed exec.
        runner: the link to pass on, if the command is a VM's runner.
    """
    joined_fd, start_fd, error_fd = pipes
    code = errno.EIO
    try:
        # Keep incoming signals pending until the command starts.
        signal.pthread_sigmask(signal.SIG_BLOCK, COMMAND_SIGNALS)
        for number in _NEVER_INHERITED:
            signal.signal(number, signal.SIG_DFL)
        for number in COMMAND_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        if settings["umask"] is not None:
            os.umask(cast("int", settings["umask"]))
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        with suppress(OSError):
            os.setpgid(0, cast("int", settings["group"]))
        cores = cast("list[int]", settings["cores"])
        if cores:
            os.sched_setaffinity(0, cores)
        limits = cast("int | None", settings["memory_max"]), cast("int", settings["processes_max"])
        _set_rlimits(*limits, tree)
        reply = b"+"
        try:
            tree.enter()
        except OSError:
            reply = b"-"
            _set_rlimits(*limits, ProcessTree())
        taxes_faults = settings["erasure_tax"] and runner is None
        if taxes_faults and (reply == b"-" or not (tree.memory and tree.memory.is_v2())):
            # Only cgroup v2 counts huge page faults, and a tax must not rest on an estimate.
            prctl(_PR_SET_THP_DISABLE, 1)
        launch = cast("bytes", settings["runner_spec"])
        runner_arguments = [] if runner is None else runner.runner_arguments(launch)
        os.write(joined_fd, b"%b%d" % (reply, resource.getrusage(resource.RUSAGE_SELF).ru_minflt))
        if not os.read(start_fd, 1):
            os._exit(1)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)  # Python ignores these two
        override = cast("dict[str, str] | None", settings["environ"])
        argv, environ = (
            cast("list[str]", settings["argv"]),
            os.environ if override is None else override,
        )
        if argv[0] == CONFINED:
            from maxwell.executor.confine.signal_proxy import run_signal_proxy

            run_signal_proxy(argv[1:], environ, error_fd)
        if runner is None:  # A runner unblocks signals once it can forward them.
            signal.pthread_sigmask(signal.SIG_SETMASK, set(mask).difference(_NEVER_INHERITED))
        execute([*argv, *runner_arguments], environ)
    except OSError as error:
        code = error.errno or code
    finally:
        os.write(error_fd, str(code).encode())
        os._exit(127)


def execute(argv: list[str], environ: Mapping[str, str]) -> NoReturn:
    """Execs a command, searching PATH as a shell does.

    Raises:
        OSError: the program is missing (ENOENT) or cannot be executed.
    """
    name = argv[0]
    directories = [""] if "/" in name else environ.get("PATH", os.defpath).split(":")
    last_error: OSError = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    for directory in directories:
        path = f"{directory.removesuffix('/')}/{name}" if directory else name
        try:
            os.execve(path, argv, environ)  # noqa: S606 - runs the user's command
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            if error.errno == errno.ENOEXEC:
                # Run a script without a shebang as a shell would.
                os.execve("/bin/sh", ["sh", path, *argv[1:]], environ)  # noqa: S606
            last_error = error
    raise last_error


def prctl(option: int, value: int) -> None:
    """Calls `prctl(2)` with one argument."""
    _PRCTL(option, value, 0, 0, 0)


def become_subreaper() -> None:
    """Makes this process the parent of its orphaned descendants."""
    prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _set_rlimits(memory_max: int | None, processes_max: int, tree: Cgroup | ProcessTree) -> None:
    """Sets resource limits to catch growth that polling would detect too late."""
    if memory_max is not None and tree.memory is None:
        # Allow for untouched allocations; resident memory is polled separately.
        _lower_limit(
            resource.RLIMIT_DATA, max(4 * memory_max + (1 << 30), memory_max + _STACKS_BYTES)
        )
    if not tree.limits_processes and os.getuid() != 0:
        _lower_limit(resource.RLIMIT_NPROC, user_thread_count() + processes_max)


def _lower_limit(which: int, value: int) -> None:
    soft, hard = resource.getrlimit(which)
    for limit in (soft, hard):
        if limit != resource.RLIM_INFINITY:
            value = min(value, limit)
    resource.setrlimit(which, (value, hard))
