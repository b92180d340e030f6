"""Tests that commands, like modules, earn rewards for the valid results they report."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from support.fleets import run
from support.program import assert_refused, maxwell

pytestmark = pytest.mark.native

REPORT = f"{sys.executable} -m maxwell guest report"


def test_command_is_paid_for_reported_results(tmp_path: Path) -> None:
    script = f"{REPORT} 2000003 2000004 2000029; printf '2000039\\r\\n2000003\\n' | {REPORT}"
    found = run(
        [{"name": "shell", "command": ["sh", "-c", script], "funds": "40 J", "rewards": ["p"]}],
        sponsors=[{"name": "s", "escrow": "1 J"}],
        rewards=[{"name": "p", "sponsor": "s", "resolver": "prime", "pays": "5 mJ"}],
        deterministic=False,
        budget="41 J",
        out=tmp_path / "run",
    )
    assert found["shell"].outcome == "finished", found["shell"].reason
    assert (found["shell"].results, found["shell"].earned_credits) == (3, 15_000)
    why = maxwell("why", "shell", "--run", str(tmp_path / "run"), cwd=tmp_path)
    text = " ".join(why.out.decode().split())
    assert "earned 15.0 mJ for 3 results" in text
    assert "Its 3 results scored" in text
    assert "2 results were rejected" in text


def test_pricing_trial_rejects_commands(tmp_path: Path) -> None:
    script = f"echo ran >>log; {REPORT} 2000003"
    command = {"name": "shell", "command": ["sh", "-c", script], "folder": str(tmp_path)}
    with pytest.raises(ConfigError, match="would run the command twice") as refused:
        run(
            [command | {"rewards": ["p"]}],
            sponsors=[{"name": "s"}],
            rewards=[
                {"name": "p", "sponsor": "s", "resolver": "prime", "pays": "2x", "results": 2}
            ],
            deterministic=False,
        )
    assert refused.value.code == "MX1021"
    assert not (tmp_path / "log").exists()


def test_guest_report_outside_a_job_is_rejected(tmp_path: Path) -> None:
    assert_refused(maxwell("guest", "report", "7", cwd=tmp_path), 1, "MAXWELL_GUEST is not set")
