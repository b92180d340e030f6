"""Checks that the native module, the executables and the Rust tests share compiled dependencies."""

from __future__ import annotations

import subprocess

import pytest

from cli.conftest import REPOSITORY


def compiled_crates(*selection: str) -> set[str]:
    """Returns each crate that Cargo compiles for a selection, with its features."""
    argv = ["cargo", "tree", "--frozen", "--prefix", "none", "--format", "{p} [{f}]", *selection]
    listing = subprocess.check_output(argv, cwd=REPOSITORY, text=True)
    return {line.removesuffix(" (*)") for line in listing.splitlines()}


@pytest.mark.native
@pytest.mark.parametrize("package", ["maxwell-python", "maxwell-supervisor", "maxwell-vm-agent"])
def test_tests_enable_no_further_features(package: str) -> None:
    """If this fails, add the tests' features of the listed crates to the package's manifest."""
    built = compiled_crates("--package", package, "--edges", "normal,build")
    assert len(built) > 3
    assert built - compiled_crates("--workspace") == set()
