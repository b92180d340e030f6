"""Compiles the supervisor of commands into python/maxwell/runtimes/command/bin.

It is linked statically where possible, which makes it portable and cheaper to fork.
"""

from __future__ import annotations

import sys

from rust_executable import REPOSITORY, build, lacks_static_libc

OUTPUT = REPOSITORY / "python/maxwell/runtimes/command/bin/maxwell-supervisor"

if __name__ == "__main__":
    # A wheel for other machines must not depend on this one's C library.
    sys.exit(build(OUTPUT, is_static="--static" in sys.argv or not lacks_static_libc()))
