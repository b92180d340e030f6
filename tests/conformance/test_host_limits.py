"""At a descriptor limit, jobs wait instead of failing, in every mode that has a queue."""

import json
import resource
import subprocess
import sys

import pytest

from maxwell import connect_sync
from support.conformance.deployment import clean_environment, cli, deploy
from support.conformance.job import toml_table
from support.conformance.modes import DAEMON_MODES
from support.program import HANG_S, await_true, report_of

FILES_MAX = 128
"""So low that the reserve leaves room for only one command at a time."""
COUNT = 30
"""More commands than the limit has descriptors for."""


def test_fleet_runs_every_job_in_order(tmp_path):
    command = ["sh", "-c", "echo $MAXWELL_INDEX >> order; [ $MAXWELL_INDEX != 1 ] || sleep 0.3"]
    keys = {"name": "nap", "command": command, "funds": "100J", "count": COUNT}
    (tmp_path / "f.toml").write_text(toml_table("[[process]]", keys))
    limited = ["sh", "-c", f'ulimit -n {FILES_MAX}; exec "$@"', "sh", sys.executable]
    argv = [*limited, "-m", "maxwell", "run", "f.toml", "--cells", "1", "--out", "run"]
    subprocess.run(argv, cwd=tmp_path, env=clean_environment(None), timeout=HANG_S, check=True)
    report = report_of(tmp_path / "run")
    assert {job["outcome"] for job in report["processes"]} == {"finished"}
    assert f"limit of {FILES_MAX} open files" in str(report["warnings"])
    assert (tmp_path / "order").read_text().split() == [str(n + 1) for n in range(COUNT)]


@pytest.mark.parametrize("kind", DAEMON_MODES)
def test_job_waits_unbilled_until_another_exits(kind, tmp_path):
    (work := tmp_path / "work").mkdir()
    with deploy(kind, tmp_path) as nodes, connect_sync(nodes.home.state) as client:
        resource.prlimit(nodes.worker.process.pid, resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))

        def submit(name, *arguments):
            flags = ("--node", nodes.home.state, "--name", name, "--funds", "1kJ")
            carry = ("--carry",) if kind == "cluster" else ()
            assert cli("submit", *flags, *carry, *arguments, cwd=work).code == 0

        def await_waiting(name):
            await_true(f"{name} waits", lambda: client.process(name).info().reason)
            status = client.process(name).info()
            assert (status.state, status.paid_credits) == ("pending", 0)
            assert f"limit of {FILES_MAX} open files" in status.reason
            assert status.reason in nodes.home.request("why", name)

        submit("holder", "--", "sleep", "1000")
        await_true("holder runs", lambda: client.process("holder").info().state != "pending")
        for name in ("unwanted", "single"):
            submit(name, "--", "true")
            await_waiting(name)
        submit("batch", "--count", "3", "--", "true")
        nodes.home.request("kill", "unwanted")
        assert client.process("unwanted").wait().cause == "kill_requested"
        nodes.home.request("kill", "holder")
        single, _ = json.loads(nodes.home.request("wait", "single", "batch", "--json"))[:2]
        assert (single["exit_code"], single["restarts"]) == (0, 0)
