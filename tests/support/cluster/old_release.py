"""Builds earlier releases from git history, for the upgrade tests.

Usage: `PYTHONPATH=tests python -m support.cluster.old_release [COMMIT...]`

The releases share their compiled Rust dependencies, and nothing is optimised, to save build time.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from support.guests import REPOSITORY

ROOT = Path(os.environ.get("MAXWELL_TEST_RELEASES", REPOSITORY / ".cache/maxwell"))
BUILD_SCRIPTS = ("build_supervisor.py", "build_agent.py")


@dataclass(frozen=True)
class Release:
    """An earlier release, and the commit that it was made from."""

    commit: str

    @property
    def directory(self) -> Path:
        return ROOT / self.commit

    @property
    def native_module(self) -> Path:
        """The last file that a build writes."""
        return self.directory / "python/maxwell/_native.abi3.so"

    @property
    def environ(self) -> dict[str, str]:
        """The variables with which `python -m maxwell` runs this release."""
        return {"PYTHONPATH": str(self.directory / "python")}


R8F54533 = Release("8f54533")
"""0.3.0, whose rows need a conversion."""
RDB02973 = Release("db02973")
"""0.4.0, whose keys and paused sandboxes must still work."""
R4B6985D = Release("4b6985d")
"""0.5.0, the newest release whose live nodes are refused."""
PREVIOUS = Release("64703dd")
"""0.6.0, the only release that can be upgraded one node at a time."""
RELEASES = {release.commit: release for release in (R8F54533, RDB02973, R4B6985D, PREVIOUS)}


def extract(release: Release) -> None:
    release.directory.mkdir(parents=True, exist_ok=True)
    parts = ("Cargo.toml", "Cargo.lock", "python", "crates", "docs", "examples", "guests", "tools")
    archive = subprocess.check_output(["git", "archive", release.commit, *parts], cwd=REPOSITORY)
    extract = ["tar", "--extract", "--touch"]
    subprocess.run(extract, input=archive, cwd=release.directory, check=True)


def build(release: Release, target: Path) -> None:
    extract(release)
    directory = release.directory
    environ = {
        **os.environ,
        "CARGO_TARGET_DIR": str(target),
        "CARGO_PROFILE_RELEASE_OPT_LEVEL": "0",
    }
    for script in BUILD_SCRIPTS:
        subprocess.run([sys.executable, directory / "tools" / script], env=environ, check=True)
    subprocess.run(
        ["cargo", "build", "--release", "--locked"],
        cwd=directory / "crates/python",
        env={**environ, "PYO3_PYTHON": sys.executable, "PYO3_BUILD_EXTENSION_MODULE": "1"},
        check=True,
    )
    shutil.copy(target / "release/lib_native.so", release.native_module)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as target:
        for commit in sys.argv[1:] or RELEASES:
            if not RELEASES[commit].native_module.exists():
                build(RELEASES[commit], Path(target))
