"""Builds release aac8372 from git history, for the rolling-upgrade test.

Usage: `PYTHONPATH=tests python -m cluster.old_release`

The Python and Rust sources are the release's own. The Cargo manifests are the current ones, so that
the compiled dependencies can be reused.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from support.guests import REPOSITORY

COMMIT = "aac8372"
DIRECTORY = Path(os.environ.get("MAXWELL_TEST_RELEASE", REPOSITORY / ".cache/maxwell" / COMMIT))
NATIVE_MODULE = DIRECTORY / "python/maxwell/_native.abi3.so"
REMOVED_DEPENDENCY = "biscuit-python==0.4.0"


def build() -> None:
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    parts = ("python", "crates", "docs", "examples", "guests")
    archive = subprocess.check_output(["git", "archive", COMMIT, *parts], cwd=REPOSITORY)
    subprocess.run(["tar", "--extract", "--touch"], input=archive, cwd=DIRECTORY, check=True)
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--upgrade"]
    subprocess.run([*install, "--target", DIRECTORY / "python", REMOVED_DEPENDENCY], check=True)
    for name in (
        "Cargo.toml",
        "Cargo.lock",
        "crates/python/Cargo.toml",
        "crates/kernel/Cargo.toml",
    ):
        text = (REPOSITORY / name).read_text()
        (DIRECTORY / name).write_text(text.replace(', "crates/supervisor"', ""))
    shared = Path(os.environ.get("CARGO_TARGET_DIR", Path.home() / ".cache/maxwell/target"))
    with tempfile.TemporaryDirectory() as target:
        # A build in the shared directory would replace the current release's artifacts.
        subprocess.run(["cp", "--archive", shared / "release", target], check=True)
        unoptimised = [
            f"--config=profile.release.package.maxwell-{crate}.opt-level=0"
            for crate in ("kernel", "market", "proofs", "python")
        ]
        subprocess.run(
            ["cargo", "build", "--release", "--target-dir", target, *unoptimised],
            cwd=DIRECTORY / "crates/python",
            env={**os.environ, "PYO3_PYTHON": sys.executable, "PYO3_BUILD_EXTENSION_MODULE": "1"},
            check=True,
        )
        shutil.copy(Path(target, "release/lib_native.so"), NATIVE_MODULE)


if __name__ == "__main__" and not NATIVE_MODULE.exists():
    build()
