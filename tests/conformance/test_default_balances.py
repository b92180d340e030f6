"""A refilled job starts with little and survives bursts, and a wait for credits is reported."""

import subprocess

import pytest

from support.conformance.deployment import cli, spawn, terminate
from support.conformance.job import Job
from support.conformance.marks import only
from support.program import await_true

BURST = """
import os, time
memory = b"x" * (200 << 20)
child = os.fork()
until = time.process_time() + 0.1
while time.process_time() < until: pass
if child: os.wait()
"""


@only("node")
@pytest.mark.parametrize("module", [None, "samples:hello.wasm"])
def test_job_starts_on_less_than_default_funds_and_survives_a_burst(mode, module):
    account = "small-module" if module else "small-command"
    mode.home.request("account", "new", account, "--funds", "19J")
    files = {"workload.py": BURST}
    job = Job(module=module, funds=None, energy_max="1kJ", account=account, files=files)
    result = mode.run(job)
    assert (result.record["outcome"], result.record["exit_code"]) == ("finished", 0), result.summary


@only("node")
def test_default_node_reports_a_wait_for_credits(private_mode):
    node = private_mode(()).home
    node.request("account", "new", "lab", "--share", "1%")
    flags = ("--node", node.state, "--name", "big", "--account", "lab", "--funds", "800J")
    client = spawn("submit", "--wait", *flags, "--", "true", stderr=subprocess.PIPE, text=True)
    with client:
        try:
            notice = client.stderr.readline()
            assert "big is waiting for credits until account 'lab' has 800 J" in notice
            assert notice in cli("ps", "--node", node.state).err
            assert "`maxwell account fund lab ENERGY --node " in node.request("why", "big")
            node.request("account", "fund", "lab", "800J")
            await_true("the job has run", lambda: client.poll() is not None)
        finally:
            terminate(client)
    assert client.returncode == 0
