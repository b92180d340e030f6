"""Compiles the VM guest agent into python/maxwell/vm/bin as a static executable.

A host that cannot build it still gets a working Maxwell, which then rejects `--vm` and says why.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
PACKAGE = "maxwell-vm-agent"
OUTPUT = REPOSITORY / "python/maxwell/vm/bin" / PACKAGE


def unsupported_reason() -> str | None:
    """Returns why this host cannot build the agent, if it cannot."""
    if (machine := platform.machine()) != "x86_64":
        return f"VMs need an x86-64 host, and this one is {machine}"
    if shutil.which("cargo") is None:
        return "cargo is not on PATH"
    argv = ["cc", "-print-file-name=libc.a"]
    if shutil.which("cc") and not os.path.isabs(subprocess.check_output(argv, text=True)):
        return "the static C library is missing (libc6-dev on Debian, glibc-static on Fedora)"
    return None


def main() -> int:
    """Builds the agent and returns an exit status."""
    if (reason := unsupported_reason()) is not None:
        print(f"warning: building without VM support: {reason}", file=sys.stderr)
        return 0
    argv = ["cargo", "rustc", "--package", PACKAGE, "--bin", PACKAGE, "--release"]
    argv += ["--locked", "--quiet", "--message-format=json-render-diagnostics"]
    # A profile of its own would compile the dependencies again. Every guest holds a copy in memory.
    argv += ["--", "-Ctarget-feature=+crt-static", "-Cpanic=abort", "-Cstrip=symbols"]
    # Flags such as `-C target-cpu=native` would produce code that the guest's processor lacks.
    environ = {**os.environ, "CARGO_ENCODED_RUSTFLAGS": ""}
    cargo = subprocess.run(argv, cwd=REPOSITORY, env=environ, stdout=subprocess.PIPE, check=False)
    if cargo.returncode != 0:
        return cargo.returncode
    messages = [json.loads(line) for line in cargo.stdout.splitlines()]
    (executable,) = (message["executable"] for message in messages if message.get("executable"))
    OUTPUT.parent.mkdir(exist_ok=True)
    # Replace the file atomically, because a running node may be reading it.
    partial = OUTPUT.with_suffix(".partial")
    shutil.copy(executable, partial)
    partial.replace(OUTPUT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
