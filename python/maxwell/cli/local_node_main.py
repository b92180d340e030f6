"""Entry point of a temporary daemon: runs `maxwell up` and exits when its parent dies.

Usage: `python -m maxwell.cli.local_node_main PARENT_PID [OPTION]...`

With `-` for the PID, it exits when the pipe on its standard input closes instead.
"""

import sys

from maxwell.cli import main as run
from maxwell.util.parent_death import die_with_parent, die_with_pipe


def main() -> int:
    parent, *options = sys.argv[1:]
    is_owned = die_with_pipe(0) if parent == "-" else die_with_parent(int(parent))
    return run(["up", *options]) if is_owned else 1


if __name__ == "__main__":
    sys.exit(main())
