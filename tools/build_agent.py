"""Compiles the VM guest agent into python/maxwell/runtimes/vm/bin as a static executable.

It also serves `maxwell guest`, and `exec` and `cp` in confined commands. Without a static C library
it is linked dynamically, so that those still work. Maxwell then rejects `--vm`, and says why.
"""

from __future__ import annotations

import sys

from rust_executable import REPOSITORY, build, lacks_static_libc

OUTPUT = REPOSITORY / "python/maxwell/runtimes/vm/bin/maxwell-vm-agent"


def main() -> int:
    """Builds the agent and returns an exit status."""
    is_static = not lacks_static_libc()
    if not is_static:
        print(
            "warning: building without VMs: the static C library is missing (libc6-dev on Debian, "
            "glibc-static on Fedora)",
            file=sys.stderr,
        )
    # QEMU translates code again for each new address, and every exec starts the agent.
    return build(OUTPUT, is_static=is_static, flags=("-Crelocation-model=static",))


if __name__ == "__main__":
    sys.exit(main())
