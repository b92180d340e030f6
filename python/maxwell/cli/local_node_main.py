"""Entry point of a temporary daemon: runs `maxwell up` and exits when its parent dies.

Usage: `python -m maxwell.cli.local_node_main PARENT_PID [OPTION]...`
"""

import sys

from maxwell.cli import main as run
from maxwell.util.parent_death import die_with_parent


def main() -> int:
    parent, *options = sys.argv[1:]
    return run(["up", *options]) if die_with_parent(int(parent)) else 1


if __name__ == "__main__":
    sys.exit(main())
