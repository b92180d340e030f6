"""Builds the second disk from which the conformance suite runs in the node image.

Run this module once to download the suite's packages for the image's version of Python.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

from maxwell.node_image.build.packages import package_tree
from maxwell.node_image.build.python_environment import PREFIX, dependency_environment, requirements
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.staging import no_progress
from support.guests import REPOSITORY
from support.runtimes.vm.nested.root_disk import find_program

MOUNT: Final = "/mnt"
_REQUIREMENTS: Final = [REPOSITORY / f"requirements/{name}.txt" for name in ("extras", "dev")]
_EXTRAS: Final = ("proofs",)
"""The scenarios need these extras, which the default image lacks."""

PYTEST: Final = (
    *("/usr/bin/env", f"PYTHONPATH={MOUNT}/tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"),
    *(f"{PREFIX}/bin/python", "-m", "pytest", "-m", ""),
    *("-p", "pytest_timeout", "-p", "support.conformance.systemd_plugin"),
)
"""The command that runs the node scenarios, from the directory `MOUNT`."""


def _packages() -> tuple[Path, Path]:
    """Returns the image's Debian tree, and a virtual environment with the suite's packages."""
    tree = package_tree((), no_progress, refresh=False)
    lines = [line for file in _REQUIREMENTS for line in file.read_text().splitlines()]
    pins = [line for line in lines if line and not line.startswith("#")]
    return tree / "root", dependency_environment(tree, [*pins, *requirements(_EXTRAS)], no_progress)


def build_conformance_disk(disk: Path) -> None:
    """Writes an ext4 image with the tests and their packages, but without Maxwell."""
    root, environment = _packages()
    content = disk.with_suffix(".tree")
    for name in ("tests", "examples", "docs/reference", "python/maxwell/samples"):
        ignore = shutil.ignore_patterns("__pycache__", "runs")
        shutil.copytree(REPOSITORY / name, content / name, ignore=ignore)
    shutil.copy(REPOSITORY / "pyproject.toml", content)
    _compile_tests(root, environment, content)
    shutil.copytree(next(environment.glob("lib/python3*/site-packages")), content / "site-packages")
    options = ("-q", "-O", "^has_journal", "-d", content)
    subprocess.run([find_program("mkfs.ext4"), *options, disk, "2G"], check=True)
    shutil.rmtree(content)


def _compile_tests(root: Path, environment: Path, content: Path) -> None:
    """Collects the suite with the image's Python. Under emulation, compiling it takes minutes."""
    options = ["--bind", content, MOUNT, "--chdir", MOUNT, "--ro-bind", environment, PREFIX]
    options += ["--ro-bind", REPOSITORY / "python", f"{MOUNT}/python", "--tmpfs", "/tmp"]
    argv = [*PYTEST, "--collect-only", "-qq", "tests/conformance"]
    run_in_tree(root, argv, "compile the tests", read_only=True, options=options)


if __name__ == "__main__":
    _packages()
