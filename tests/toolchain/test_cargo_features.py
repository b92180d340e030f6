"""Checks that the native module, the executables and the Rust tests share compiled dependencies."""

from __future__ import annotations

import re
import subprocess

import pytest

from support.guests import REPOSITORY

pytestmark = pytest.mark.native

TEST_TARGETS = ("test-rust", "test-proofs")


def compiled_crates(*selection: str) -> set[tuple[str, str]]:
    """Returns each crate that Cargo compiles for a selection, with its features."""
    argv = ["cargo", "tree", "--frozen", "--prefix", "none", "--format", "{p} [{f}]", *selection]
    listing = subprocess.check_output(argv, cwd=REPOSITORY, text=True)
    return set(re.findall(r"^(.+) \[(.*)\]", listing, re.MULTILINE))


def selection_of(target: str) -> list[str]:
    """Returns the options with which a target of the Makefile selects its packages."""
    makefile = (REPOSITORY / "Makefile").read_text()
    (options,) = re.findall(rf"^{target}: CRATES := (.+)", makefile, re.MULTILINE)
    return options.split()


@pytest.mark.parametrize("target", TEST_TARGETS)
@pytest.mark.parametrize("package", ["maxwell-python", "maxwell-supervisor", "maxwell-vm-agent"])
def test_tests_use_the_features_of_the_build(package: str, target: str) -> None:
    """Cargo compiles a crate and all its dependents again if it has more features, or fewer.

    If this fails, add the tests' features of the listed crates to the package's manifest.
    """
    built = compiled_crates("--package", package, "--edges", "normal,build")
    tested = compiled_crates(*selection_of(target))
    names = {name for name, _ in tested}
    shared = {(name, features) for name, features in built if name in names}
    assert shared
    assert shared - tested == set()


def test_every_crate_is_tested() -> None:
    tested = {
        name
        for target in TEST_TARGETS
        for name, _ in compiled_crates(*selection_of(target), "--depth=0")
    }
    assert tested == {name for name, _ in compiled_crates("--workspace", "--depth=0")}
