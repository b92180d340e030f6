"""The systemd units in the image's root file system."""

from __future__ import annotations

import sys
from importlib.resources import files
from importlib.util import find_spec

import pytest

from maxwell.node.systemd_unit import unit_text

UNITS = files("maxwell.node_image").joinpath("rootfs/usr/lib/systemd/system")
IMAGE_SPECIFIC = {
    "After", "CapabilityBoundingSet", "EnvironmentFile", "ExecStart", "Restart", "StateDirectory",
    "User", "Wants",
}  # fmt: skip


def directives(text: str) -> set[tuple[str, str]]:
    lines = (line.partition("=") for line in text.splitlines() if not line.startswith("#"))
    return {(key, value) for key, separator, value in lines if separator}


def test_daemon_unit_has_the_settings_of_the_generated_unit() -> None:
    image = directives(UNITS.joinpath("maxwell.service").read_text())
    generated = unit_text([], system=True).replace(sys.executable, "/opt/maxwell/bin/python")
    assert {key for key, _ in directives(generated) - image} <= IMAGE_SPECIFIC


@pytest.mark.parametrize("name", ["maxwell", "maxwell-setup", "maxwell-console"])
def test_unit_starts_an_existing_module(name: str) -> None:
    command = dict(directives(UNITS.joinpath(f"{name}.service").read_text()))["ExecStart"]
    assert find_spec(command.split()[-1]) is not None
