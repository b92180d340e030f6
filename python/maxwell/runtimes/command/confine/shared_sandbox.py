"""Builds the sandbox of a confined batch's shared process, whose imports untrusted tasks choose.

It shows the system's files and the interpreter's installation, all read-only, and has no network.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import DirConfig
from maxwell.runtimes.command.confine.bubblewrap_sandbox import expose_program
from maxwell.runtimes.command.confine.interpreter import find_program
from maxwell.runtimes.command.confine.mounts import HOME, MountPlan
from maxwell.runtimes.command.confine.probe import recent_bubblewrap
from maxwell.runtimes.command.confine.seccomp import seccomp_filter
from maxwell.runtimes.command.preload.interpreter import boot
from maxwell.runtimes.command.preload.interpreter.messages import SANDBOX_REPORT_PATH
from maxwell.runtimes.command.python_modules import added_directories
from maxwell.runtimes.command.supervisor_protocol import CONFINED, FORK_VARIABLE
from maxwell.util.path_text import is_within, real_path, single_pass

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.runtimes.command.confine.bubblewrap_sandbox import SandboxedCommand

_SYSTEM_LIBRARIES: Final = ("/usr/lib", "/usr/lib64", "/usr/local/lib")
_LOADER_VARIABLES: Final = ("LD_LIBRARY_PATH", "LD_PRELOAD", "PYTHONHOME", "PYTHONUSERBASE")
_TASKS_ONLY: Final = ("--unshare-pid", "--as-pid-1", "--unshare-cgroup-try", "--disable-userns")
"""Options to omit, because forks can join a task's namespaces only if those lie below their own."""
_SECCOMP_FD: Final = 5
_WRITABLE: Final = "its interpreter or Maxwell is in a directory that tasks can write"


def loader_obstacle(environ: Mapping[str, str]) -> str:
    """Returns why a program with these variables can run only in its own task's sandbox."""
    for name in _LOADER_VARIABLES:
        if name in environ:
            return f"{name} may lead to files that only its own sandbox has"
    return ""


@single_pass()
def sharing_obstacle(sandboxed: SandboxedCommand, interpreter: str) -> str:
    """Returns why a shared process cannot safely load the libraries that a task would."""
    mounts = sandboxed.mounts
    if obstacle := loader_obstacle(sandboxed.environ):
        return obstacle
    if any(map(mounts.is_untrusted, (interpreter, real_path(interpreter)))):
        return _WRITABLE  # Its settings cannot be trusted either.
    try:
        program = find_program(interpreter, sandboxed.environ, mounts.cwd)
    except OSError:
        program = None
    needs = [] if program is None else [real_path(path) for path in (interpreter, *program.needs)]
    if not (needs and all(map(mounts.is_visible, needs))):
        return "its interpreter is outside its sandbox"
    libraries = (*needs, *_SYSTEM_LIBRARIES, real_path(boot.DIRECTORY))
    is_inside = any(is_within(one, path) for one in mounts.writable for path in libraries)
    return _WRITABLE if is_inside or any(map(mounts.is_untrusted, libraries)) else ""


def shared_sandbox(sandboxed: SandboxedCommand, interpreter: str) -> tuple[str, ...]:
    """Returns the words that confine the shared process of tasks like this one."""
    tasks, environ = sandboxed.mounts, sandboxed.environ
    own = Path(real_path(boot.DIRECTORY))
    mounts = MountPlan(own, environ, [DirConfig(guest=str(own), host=own, read_only=True)])
    for path in (*tasks.writable, *tasks.covered):
        mounts.conceal(Path(path))
    mounts.follow(Path(boot.DIRECTORY))
    program = find_program(interpreter, environ, tasks.cwd)
    if program is not None:
        expose_program(mounts, program)
    for path in tasks.covered:
        mounts.conceal(Path(path))
    # `site` puts an editable install on the search path only if its directory exists. It does in a
    # task that sees just one package in it.
    for path in added_directories(Path(interpreter).parent.parent, environ):
        if os.path.isdir(path) and not mounts.is_visible(real_path(path)):
            mounts.show_empty(mounts.follow(path))
    bubblewrap = recent_bubblewrap()
    return (
        CONFINED,
        *(word for word in bubblewrap.command if word not in _TASKS_ONLY),
        "--die-with-parent",
        *(("--seccomp", str(_SECCOMP_FD)) if seccomp_filter() else ()),
        *mounts.arguments(supports_size=bubblewrap.supports_size),
        *("--chdir", str(HOME), "--"),
    )


def with_fork(
    argv: Sequence[str], environ: Mapping[str, str], forks: Path, reports: Path
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Returns a task's launch with the sockets of its shared process."""
    marker, bubblewrap, *rest = argv
    mount = ("--ro-bind", os.fspath(reports), SANDBOX_REPORT_PATH)
    return (marker, bubblewrap, *mount, *rest), {**environ, FORK_VARIABLE: os.fspath(forks)}
