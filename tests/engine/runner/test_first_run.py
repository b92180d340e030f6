"""Tests `examples/first-run.toml`, the fleet of `make run`."""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.config import load_fleet
from support.guests import REPOSITORY
from support.program import maxwell, report_of

pytestmark = [pytest.mark.native, pytest.mark.slow]

FLEET = REPOSITORY / "examples/first-run.toml"


def test_commands_and_modules_pay_earn_and_go_bankrupt(tmp_path: Path) -> None:
    """The cache starts empty, so the fleet cannot depend on prepared inputs."""
    env = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    result = maxwell("run", str(FLEET), "--out", "run", cwd=tmp_path, env=env)
    assert result.code == 0, result.err
    commands = {process.name for process in load_fleet(FLEET).processes if process.command}
    assert commands == {"planner", "miner"}
    processes = report_of(tmp_path / "run")["processes"]
    assert all(int(process["energy_uj"]) > 0 for process in processes)
    assert all(int(process["paid_credits"]) > 0 for process in processes)
    assert {p["name"]: (p["outcome"], int(p["earned_credits"]) > 0) for p in processes} == {
        "planner": ("finished", True),
        "scientist": ("finished", True),
        "miner": ("bankrupt", False),
        "leech": ("bankrupt", False),
        "hog": ("bankrupt", False),
    }
    audit = maxwell("audit", "run", cwd=tmp_path, env=env)
    assert audit.code == 0, (audit.out, audit.err)
