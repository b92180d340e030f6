"""Kills a process tree. Shared by the supervisor, the watchdog and Maxwell."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.executor.cgroups import Cgroup
    from maxwell.executor.process_tree import ProcessTree

PAUSE_S_MIN: Final = 0.0005
PAUSE_S_MAX: Final = 0.02
"""Maximum delay between checks for survivors. Large processes take a while to exit."""


def kill_all(*trees: Cgroup | ProcessTree, reap: Callable[[], None] | None = None) -> int:
    """Kills all of a command's processes and waits for them to exit.

    Args:
        trees: the command's cgroup, and this process's descendants, which may have left it.
        reap: reaps this process's exited children.

    Returns:
        The number of processes that survived because another user owns them.
    """
    pause_s = PAUSE_S_MIN
    while True:
        killed = [tree.kill() for tree in trees]
        if reap is not None:
            reap()
        if not any(alive for alive, _ in killed):
            return max(denied for _, denied in killed)
        time.sleep(pause_s)
        pause_s = min(PAUSE_S_MAX, 2 * pause_s)
