"""Compiles the VM guest agent into python/maxwell/runtimes/vm/bin as a static executable.

It also serves `exec` and `cp` in confined commands. A host that cannot build it still gets a
working Maxwell, which then rejects those and `--vm`, and says why.
"""

from __future__ import annotations

import shutil
import sys

from rust_executable import REPOSITORY, build, lacks_static_libc

OUTPUT = REPOSITORY / "python/maxwell/runtimes/vm/bin/maxwell-vm-agent"


def unsupported_reason() -> str | None:
    """Returns why this host cannot build the agent, if it cannot."""
    if shutil.which("cargo") is None:
        return "cargo is not on PATH"
    if lacks_static_libc():
        return "the static C library is missing (libc6-dev on Debian, glibc-static on Fedora)"
    return None


def main() -> int:
    """Builds the agent and returns an exit status."""
    if (reason := unsupported_reason()) is not None:
        print(f"warning: building without VMs, `exec` and `cp`: {reason}", file=sys.stderr)
        return 0
    # QEMU translates code again for each new address, and every exec starts the agent.
    return build(OUTPUT, is_static=True, flags=("-Crelocation-model=static",))


if __name__ == "__main__":
    sys.exit(main())
