"""Builds the sandbox in which a confined batch's `uv run` chooses the interpreter for all tasks.

That *launcher* runs once, with a *probe* that reports its choice. Its sandbox is a task's without
the gateway, the allowed hosts and all that a task can write.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.probe import recent_bubblewrap
from maxwell.runtimes.command.confine.seccomp import seccomp_filter
from maxwell.runtimes.command.confine.shared_sandbox import loader_obstacle
from maxwell.runtimes.command.preload.launchers import LAUNCHER_VARIABLES
from maxwell.util.path_text import is_within, parents_of, real_path
from maxwell.util.syscalls import memory_file

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from maxwell.runtimes.command.confine.mounts import MountPlan
    from maxwell.runtimes.command.preload.launchers import LaunchedCommand

_WRITABLE: Final = "its launcher may read files that tasks can write"


def launcher_obstacle(mounts: MountPlan, command: LaunchedCommand) -> str:
    """Returns why a launcher might choose otherwise if it cannot see what a task can write."""
    names = command.settings_files
    parents = {*parents_of(str(mounts.cwd)), *parents_of(mounts.shown_as)}
    settings = (os.path.join(path, name) for path in parents for name in names)
    is_writable = (
        any(os.path.basename(path) in names for path in mounts.untrusted)
        or any(mounts.is_untrusted(path) and os.path.lexists(path) for path in settings)
        or any(_is_writable(mounts, word) for word in (*names, *_possible_paths(command)))
    )
    return _WRITABLE if is_writable else loader_obstacle(command.environ)


def _possible_paths(command: LaunchedCommand) -> Iterator[str]:
    yield from command.probe
    for name, value in command.environ.items():
        if value and LAUNCHER_VARIABLES.fullmatch(name):
            yield from value.split(":")


def _is_writable(mounts: MountPlan, word: str) -> bool:
    """Returns whether a word, if it is a path, leads to what a task can write."""
    path = os.path.join(mounts.cwd, word)
    if not (os.path.isabs(word) or os.path.lexists(path)):
        return False
    path = os.path.normpath(path)
    if any(is_within(path, alias) or is_within(alias, path) for alias in mounts.untrusted_aliases):
        return True
    return mounts.is_untrusted(path) or mounts.is_untrusted(real_path(path))


@contextmanager
def launcher_sandbox(
    tasks: MountPlan, probe_directory: str
) -> Generator[tuple[tuple[str, ...], tuple[int, ...]]]:
    """Yields the words that confine the launcher of such tasks, and the descriptors for them.

    Raises:
        ConfigError: the system cannot create a sandbox.
        PermissionError: tasks can write the probe.
    """
    if tasks.is_untrusted(real_path(probe_directory)):
        raise PermissionError("Maxwell is in a directory that tasks can write")
    mounts = tasks.trusted_part()
    mounts.expose(probe_directory)
    bubblewrap, rules = recent_bubblewrap(), seccomp_filter()
    arguments = mounts.arguments(supports_size=bubblewrap.supports_size)
    descriptor = memory_file(rules)
    seccomp = ("--seccomp", str(descriptor)) if rules else ()
    try:
        yield (*bubblewrap.command, "--die-with-parent", *seccomp, *arguments, "--"), (descriptor,)
    finally:
        os.close(descriptor)
