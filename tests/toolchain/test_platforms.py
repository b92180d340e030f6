"""Unsupported systems and features are refused by name. `tests/arm64` boots an Arm64 kernel."""

import os
import platform
import re
import subprocess
import sys

import pytest

from maxwell.cli import main
from maxwell.cli.doctor_vm_checks import check_images, check_monitor
from maxwell.config import load_fleet, node
from maxwell.errors import ConfigError
from maxwell.runtimes.vm.monitors import selection
from support.guests import REPOSITORY

WAYS = ("runs only on Linux", "Linux VM", "WSL 2", "maxwell grant env")


@pytest.fixture
def arm64(monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    monkeypatch.setattr(node, "CAN_TIME", False)


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_build_backend_stops_without_importing_maturin(system):
    script = f"import sys; sys.platform = {system!r}; import build_backend"
    script = f"import pathlib, subprocess, tarfile; {script}"  # They would notice the platform.
    done = subprocess.run(
        [sys.executable, "-BS", "-c", script],
        cwd=REPOSITORY / "tools",
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1
    assert done.stderr.startswith("error: ")
    assert all(text in done.stderr for text in WAYS)


def test_windows_can_check_out_the_repository():
    """Otherwise, an installation from a Git URL would fail before the build backend's message."""
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=REPOSITORY, text=True)
    invalid = re.compile(r'[:<>"|?*\\]|(^|/)(con|prn|aux|nul|com\d|lpt\d)([./]|$)', re.IGNORECASE)
    assert list(filter(invalid.search, names.split("\0"))) == []


def test_make_stops_on_macos(tmp_path):
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["make", "help"], cwd=REPOSITORY, env=environ, capture_output=True, text=True
    )
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode != 0
    assert all(text in line for text in WAYS)


@pytest.mark.parametrize(
    ("command", "feature"),
    [("image build", "a VM"), ("image node", "the node image"), ("up --e2b 7655", "--e2b")],
)
def test_arm64_refuses_a_feature_by_name(arm64, command, feature, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MAXWELL_NODE", str(tmp_path / "state"))
    assert main(command.split()) == 125
    error = " ".join(capsys.readouterr().err.split())
    assert error.startswith(f"error: {feature}")
    assert "needs an x86-64 host, and this one is aarch64 [MX2101]" in error


def test_arm64_node_offers_no_vms_even_with_an_x86_64_emulator(arm64, monkeypatch):
    monkeypatch.setattr(selection.shutil, "which", lambda name: f"/usr/bin/{name}")
    assert not selection.has_vm_programs()
    assert all("x86-64" in check().detail for check in (check_monitor, check_images))


def test_arm64_counts_fuel_and_refuses_timed_metering(arm64, tmp_path):
    process = '[[process]]\nname = "a"\nmodule = "samples:hello.wasm"\n'
    (file := tmp_path / "fleet.toml").write_text(process)
    assert load_fleet(file).node.metering == "counted"
    file.write_text(f'[node]\nmetering = "timed"\n{process}')
    with pytest.raises(ConfigError, match="timed metering needs an x86-64 host"):
        load_fleet(file)
