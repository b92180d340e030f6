"""Runs `examples/vms.toml`: the spinning VM goes bankrupt, and the workers finish."""

import shutil
import subprocess
import sys

import pytest

from maxwell.config import load_fleet
from support.guests import REPOSITORY
from support.program import maxwell, report_of


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_spinning_vm_goes_bankrupt_and_workers_finish(tmp_path):
    shutil.copytree(REPOSITORY / "examples/fleet", tmp_path / "fleet")
    shutil.copy(REPOSITORY / "examples/vms.toml", tmp_path)
    done = maxwell("run", "vms.toml", "--out", "out", cwd=tmp_path)
    assert done.code == 0, done.err
    assert done.err.startswith("2 VMs on QEMU")
    records = {process["name"]: process for process in report_of(tmp_path / "out")["processes"]}
    assert {name: (p["outcome"], p["exit_code"]) for name, p in records.items()} == {
        "agent-vm": ("finished", 0),
        "spinning-vm": ("bankrupt", records["spinning-vm"]["exit_code"]),
        "gzip": ("finished", 0),
        "scientist-low": ("finished", 0),
        "scientist-high": ("finished", 0),
    }
    assert (tmp_path / "out/output/spinning-vm.stdout").read_text() == "spinning\n"
    arguments = load_fleet(tmp_path / "vms.toml").processes[0].command[1:]
    native = subprocess.check_output([sys.executable, *arguments], cwd=tmp_path / "fleet")
    assert (tmp_path / "out/output/agent-vm.stdout").read_bytes() == native
    audit = maxwell("audit", "out", cwd=tmp_path)
    assert audit.code == 0, audit.err
