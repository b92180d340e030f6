"""Tests the unit that `maxwell up --print-unit` prints, using `systemd-analyze` if available."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from maxwell.node.event_loop import VM_DRAIN_TIMEOUT_NS
from maxwell.node.systemd_unit import quoted, unit_text

OPTIONS = ["--power", "12W", "--state", '/srv/a "b" 100% $HOME;é']


def fields(text: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.splitlines() if line[:1] not in "#[")
    return {name: value for name, _, value in pairs}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
@pytest.mark.parametrize("system", [False, True])
@pytest.mark.parametrize("options", [[], OPTIONS])
def test_unit_passes_systemd_analyze(tmp_path: Path, system: bool, options: list[str]) -> None:
    unit = tmp_path / "maxwell.service"
    environ = {"MAXWELL_DATA_DIR": OPTIONS[-1]}
    unit.write_text(unit_text(options, system=system, has_state=bool(options), environ=environ))
    manager = "--system" if system else "--user"
    checked = subprocess.run(
        ["systemd-analyze", "verify", manager, "--man=no", "--recursive-errors=no", unit],
        env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path), "SYSTEMD_LOG_LEVEL": "warning"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


def test_unit_keeps_the_vm_settings_and_allows_time_for_snapshots() -> None:
    environ = {"MAXWELL_VM_DIR": "/srv/vm", "MAXWELL_FIRECRACKER": "firecracker"}
    unit = unit_text([], system=False, environ=environ)
    for name, value in environ.items():
        assert f"Environment={name}={value}\n" in unit
    assert int(fields(unit)["TimeoutStopSec"]) * 10**9 > VM_DRAIN_TIMEOUT_NS


@pytest.mark.parametrize("system", [False, True])
def test_unit_waits_for_the_last_replies_before_it_kills_what_remains(system: bool) -> None:
    unit = unit_text([], system=system)
    wait, kill = (line for line in unit.splitlines() if line.startswith("ExecStopPost=-"))
    assert (fields(unit)["KillMode"], fields(unit)["NotifyAccess"]) == ("process", "exec")
    assert wait.endswith(" -m maxwell.node.last_replies")
    assert kill.endswith(" kill --signal=SIGKILL %n")
    assert ("--user" in kill) != system


def test_system_unit_sets_state_directory_and_user() -> None:
    unit = fields(unit_text([], system=True))
    assert unit["ExecStart"].endswith(" up --state /var/lib/maxwell")
    assert (unit["StateDirectory"], unit["WantedBy"]) == ("maxwell", "multi-user.target")
    assert unit["User"]
    named = fields(unit_text(["--state", "/srv/x"], system=True, has_state=True))
    assert "StateDirectory" not in named


def test_arguments_are_quoted() -> None:
    line = fields(unit_text(OPTIONS, system=False))["ExecStart"]
    assert line.endswith(' up --power 12W --state "/srv/a \\"b\\" 100%% $$HOME;é"')
    assert quoted("a\nb") == '"a\\x0ab"'
