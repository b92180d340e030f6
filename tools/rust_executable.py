"""Compiles one of the workspace's executables into the Python package."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]


def lacks_static_libc() -> bool:
    argv = ["cc", "-print-file-name=libc.a"]
    return bool(shutil.which("cc")) and not os.path.isabs(subprocess.check_output(argv, text=True))


def build(output: Path, *, is_static: bool, flags: tuple[str, ...] = ()) -> int:
    """Builds the package that is named like `output`, and returns an exit status."""
    argv = ["cargo", "rustc", "--package", output.name, "--bin", output.name, "--release"]
    argv += ["--locked", "--quiet", "--message-format=json-render-diagnostics"]
    # A profile of its own would compile the dependencies again.
    argv += ["--", "-Cpanic=abort", "-Cstrip=symbols", *flags]
    if is_static:
        argv.append("-Ctarget-feature=+crt-static")
    # Flags such as `-C target-cpu=native` would produce code that another processor lacks.
    environ = {**os.environ, "CARGO_ENCODED_RUSTFLAGS": ""}
    cargo = subprocess.run(argv, cwd=REPOSITORY, env=environ, stdout=subprocess.PIPE, check=False)
    if cargo.returncode != 0:
        return cargo.returncode
    messages = [json.loads(line) for line in cargo.stdout.splitlines()]
    (executable,) = (message["executable"] for message in messages if message.get("executable"))
    output.parent.mkdir(exist_ok=True)
    # Replace the file atomically, because a running node may be reading it.
    partial = output.with_suffix(".partial")
    shutil.copy(executable, partial)
    partial.replace(output)
    return 0
