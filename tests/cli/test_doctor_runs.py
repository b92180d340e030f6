"""Tests that `maxwell doctor` fails where a command or a cell does."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from maxwell.cli import doctor_run_checks
from support.guests import REPOSITORY
from support.program import maxwell

pytestmark = [pytest.mark.slow, pytest.mark.native]


def doctor(cwd: Path, env: dict[str, str]) -> tuple[int, dict[str, Any]]:
    """Returns the exit code of `maxwell doctor` and its checks by name."""
    result = maxwell("doctor", "--json", cwd=cwd, env=env)
    return result.code, {check["name"]: check for check in json.loads(result.out)["checks"]}


@pytest.mark.tier("test")
def test_doctor_runs_workloads_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    env = {"TMPDIR": str(tmp_path / "tmp"), "MAXWELL_DATA_DIR": str(tmp_path / "data")}
    code, checks = doctor(tmp_path, env)
    assert (code, checks["command"]["status"], checks["cell"]["status"]) == (0, "ok", "ok"), checks
    assert list(tmp_path.rglob("*")) == [tmp_path / "tmp"]


@pytest.mark.parametrize(
    ("file", "broken", "working"),
    [
        ("runtimes/command/bin/maxwell-supervisor", "command", "cell"),
        ("engine/cells/main.py", "cell", "command"),
    ],
)
def test_doctor_fails_on_a_broken_installation(
    tmp_path: Path, file: str, broken: str, working: str
) -> None:
    package = tmp_path / "installed"
    shutil.copytree(
        REPOSITORY / "python", package, ignore=shutil.ignore_patterns("docs", "examples")
    )
    path = package / "maxwell" / file
    future = "from __future__ import annotations\n"
    fault = 'import sys\nif "run" not in sys.argv[1:2] and "doctor" not in sys.argv:\n'
    fault += '    raise OSError("no such system call")\n'
    if path.suffix == ".py":
        path.write_text(path.read_text().replace(future, future + fault))
    else:
        path.write_text(f"#!{sys.executable}\n{fault}")
    code, checks = doctor(tmp_path, {"PYTHONPATH": str(package)})
    assert (code, checks[broken]["status"], checks[working]["status"]) == (125, "failed", "ok")
    assert "OSError: no such system call" in checks[broken]["detail"]
    assert "maxwell doctor" not in checks[broken]["hint"]


def test_run_that_hangs_is_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import signal\nsignal.pause()\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(doctor_run_checks, "RUN_TIMEOUT_S", 0.1)
    check = doctor_run_checks.check_command()
    assert (check.status, check.detail) == ("failed", "`maxwell run` did not finish within 0.1 s")
