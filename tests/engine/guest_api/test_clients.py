"""The API is reachable with curl, `maxwell guest` and `maxwell_guest`, also in a sandbox."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from maxwell import run
from maxwell.runtimes.command.confine import guest_access
from maxwell.runtimes.command.guest_environment import guest_variables
from support.engine.guest_api.programs import PREDICATE, SPONSORS, run_programs
from support.program import assert_refused, maxwell
from support.runtimes.command.sandbox import skip_without_sandbox

STATUS = "import json, maxwell_guest; print(json.dumps(maxwell_guest.status()))"


@pytest.mark.skipif(not shutil.which("curl"), reason="requires curl")
def test_curl_reads_the_budget_and_is_told_that_there_is_no_auction(tmp_path):
    curl = 'curl -s --unix-socket "$MAXWELL_GUEST_API" http://maxwell/v1'
    script = f"{curl}/status; {curl}/bid -d '{{\"urgency\": 1}}'; echo $MAXWELL_GUEST_API"
    done = maxwell("run", "--budget", "50J", "--", "sh", "-c", script, cwd=tmp_path)
    status, bid, path = done.out.decode().splitlines()
    assert json.loads(status)["spent_uj"] + json.loads(status)["remaining_uj"] == 50_000_000
    assert json.loads(bid)["error"]["code"] == "no_auction"
    assert not os.path.exists(path)


def test_command_that_never_connects_does_not_load_the_server(tmp_path):
    code = "import maxwell, sys; maxwell.run(['true']); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True).split()
    loaded = {name.rpartition(".")[2] for name in modules if "guest_api." in name}
    assert loaded == {"listener"}
    assert "h11" not in modules


def test_module_directory_comes_last_and_holds_only_the_module():
    own, added = guest_variables("s", {"PYTHONPATH": "own"})["PYTHONPATH"].split(":")
    assert own == "own"
    assert {path.name for path in Path(added).iterdir()} - {"__pycache__"} == {"maxwell_guest.py"}
    for inherited in ({}, {"PYTHONPATH": ""}, {"PYTHONPATH": added}):
        assert guest_variables("s", inherited)["PYTHONPATH"] == added


def test_subcommand_outside_a_job_is_rejected(tmp_path):
    done = maxwell("guest", "status", cwd=tmp_path, env={"MAXWELL_GUEST_API": ""})
    assert_refused(done, 1, "MAXWELL_GUEST_API is not set")


@pytest.mark.slow
@pytest.mark.parametrize("version", ["current", "3.8"])
def test_module_is_importable_in_another_confined_environment(version, tmp_path):
    skip_without_sandbox()
    found = [
        *Path.home().glob(".pyenv/versions/3.8*/bin/python"),
        *Path("/usr/bin").glob("python3.8"),
    ]
    if version == "3.8" and not found:
        pytest.skip("requires Python 3.8")
    python = found[0] if version == "3.8" else sys.executable
    subprocess.run([python, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    done = maxwell(
        "run", "--confine", "--name", "job", "--", "venv/bin/python", "-c", STATUS, cwd=tmp_path
    )
    assert done.code == 0, done.err
    assert json.loads(done.out)["name"] == "job"


@pytest.mark.native
@pytest.mark.slow
def test_subcommands_work_in_a_sandbox_without_an_installation(tmp_path):
    skip_without_sandbox()
    (tmp_path / "text").write_text("ab")
    script = (
        "maxwell guest believe 0.9 0.1 && maxwell guest observe && maxwell guest bid 0.1 --json;"
        'test -S "$MAXWELL_GUEST"'
    )
    keys = {"confine": True, "funds": "200 J", "env": {"PATH": "/usr/bin:/bin"}}
    direct = ["maxwell", "guest", "report", "1000003", "1000033 0.9"]
    stream = {"sponsor": "s", "resolver": "stream", "file": "text", "alphabet": "ab"}
    found = run_programs(
        tmp_path,
        {"name": "shell", "command": ["sh", "-c", script], "rewards": ["text"], **keys},
        {"name": "direct", "command": direct, "rewards": ["sieve"], **keys},
        sponsors=SPONSORS,
        rewards=[PREDICATE, stream | {"name": "text", "pays": "1 mJ"}],
    )
    errors = found.output["shell", "stderr"].decode()
    assert "error: the bid must be from 1 to 256 credits/µJ" in errors
    assert "Traceback" not in errors
    assert found.output["shell", "stdout"].startswith(b'a{"error":{"code":"invalid_request"')
    assert (found["shell"].exit_code, found["shell"].earned_credits) == (0, 847)
    assert found["direct"].beliefs == 2
    assert found["direct"].earned_credits > 7_000


@pytest.mark.native
@pytest.mark.slow
def test_report_under_a_nested_run_pays_the_outer_command(tmp_path):
    cli = [sys.executable, "-m", "maxwell"]
    command = [*cli, "run", "--budget", "100J", "--", *cli, "guest", "report", "7"]
    found = run_programs(
        tmp_path,
        {"name": "outer", "command": command, "rewards": ["sieve"], "funds": "200 J"},
        sponsors=SPONSORS,
        rewards=[PREDICATE | {"resolver": "prime"}],
    )
    assert (found["outer"].exit_code, found["outer"].results) == (0, 1)


@pytest.mark.slow
def test_launcher_works_if_the_installer_dropped_its_execute_permission(tmp_path, monkeypatch):
    skip_without_sandbox()
    launcher = shutil.copyfile(guest_access.LAUNCHER_SOURCE, tmp_path / "launcher")
    monkeypatch.setattr(guest_access, "LAUNCHER_SOURCE", launcher)
    command = ["sh", "-c", "maxwell guest status --json"]
    done = run(command, confine=True, cwd=tmp_path, name="job", capture_output=True)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["name"] == "job"


@pytest.mark.slow
def test_confined_subcommand_does_not_need_maxwell_on_the_hosts_path(tmp_path):
    skip_without_sandbox()
    command, env = ["maxwell", "guest", "status"], {"PATH": "/usr/bin:/bin"}
    done = run(command, confine=True, cwd=tmp_path, env=env, capture_output=True)
    assert done.returncode == 0, done.stderr
