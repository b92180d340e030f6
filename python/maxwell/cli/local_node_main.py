"""Entry point of a temporary daemon: runs `maxwell up` and exits when its parent dies.

Usage: `python -m maxwell.cli.local_node_main PARENT_PID[:TERM] [OPTION]...`

With `:TERM`, it then shuts down gracefully rather than at once. With `-` for the PID, it exits when
the pipe on its standard input closes instead.
"""

import atexit
import gc
import signal
import sys

from maxwell.cli import main as run
from maxwell.util.parent_death import die_with_parent, die_with_pipe
from maxwell.util.startup_imports import startup_imports


def main() -> int:
    owner, *options = sys.argv[1:]
    if not _follow(owner):
        return 1
    with startup_imports():
        import maxwell.node.main_loop as _  # noqa: F401
    atexit.register(gc.freeze)  # The owner would wait for the final garbage collections.
    return run(["up", *options])


def _follow(owner: str) -> bool:
    """Ties this process to its owner; returns False if the owner has already exited."""
    if owner == "-":
        return die_with_pipe(0)
    if not owner.endswith(":TERM"):
        return die_with_parent(int(owner))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The parent may ignore it.
    return die_with_parent(int(owner.removesuffix(":TERM")), signal.SIGTERM)


if __name__ == "__main__":
    sys.exit(main())
