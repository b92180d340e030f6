"""Real cells under a power cap: jobs outlast late top-ups, and a fleet pays for rent first."""

import json
import signal
import sys
import time

import pytest

from support.conformance.deployment import cli, output_of
from support.conformance.job import toml_table
from support.conformance.marks import only
from support.program import await_true

CAP = ("--power", "1000W")
HALF_A_WATT = "0.05%"
LARGE = """
memory = b"x" * (150 << 20)
while True: pass
"""
EXAMINER = """
[[sponsor]]
name = "examiner"
[[reward]]
sponsor = "examiner"
name = "record"
resolver = "regex"
direction = "up"
pattern = 'score (\\d+)'
pays = "1 mJ"
results = 10
"""


@only("node")
@pytest.mark.parametrize(
    "program", [("--", "sh", "-c", "while :; do :; done"), ("samples:spin.wasm",)]
)
def test_job_that_waits_for_credits_outlasts_a_stalled_node(private_mode, program):
    node = private_mode(CAP).home
    node.request("account", "new", "lab", "--share", HALF_A_WATT, "--funds", "3J")
    flags = ("--name", "busy", "--account", "lab", "--top-up", "--funds", "1J")
    output_of("submit", "--node", node.state, *flags, *program)

    def status():
        (job,) = json.loads(node.request("ps", "--all", "--json"))
        assert job["outcome"] is None, job["reason"]
        return job

    await_true("the job lives on the income", lambda: status()["paid_credits"] > 4_000_000)
    node.process.send_signal(signal.SIGSTOP)
    time.sleep(3)  # The job has a second of rent.
    node.process.send_signal(signal.SIGCONT)
    paid_credits = status()["paid_credits"]
    await_true("the job has run again", lambda: status()["paid_credits"] > paid_credits + 500_000)


@only("node")
def test_module_that_may_owe_rent_still_ends_at_its_limit(private_mode):
    node = private_mode(CAP).home
    flags = ("--wait", "--top-up", "--funds", "100mJ", "--energy-max", "500mJ")
    cli("submit", "--node", node.state, *flags, "samples:spin.wasm")
    (job,) = json.loads(node.request("ps", "--all", "--json"))
    assert (job["outcome"], job["cause"]) == ("bankrupt", "energy_max")


@only("fleet")
def test_fleet_pays_a_large_rent_before_it_divides_the_income(mode, tmp_path):
    lab = {"account": "lab", "top_up": True}
    busy = {"name": "busy", "module": "samples:spin.wasm", "count": 19, "funds": "10 mJ"}
    large = {"name": "large", "command": [sys.executable, "-S", "-c", LARGE], "funds": "2 J"}
    node = {"power": "1000 W", "core_power": "5 W", "cells": 1, "duration": "8 s"}
    tables = [
        toml_table("[node]", node),
        toml_table("[[account]]", {"name": "lab", "income_share": 0.0005}),
        toml_table("[[process]]", busy | lab),
        toml_table("[[process]]", large | lab),
    ]
    (fleet := tmp_path / "fleet.toml").write_text("".join(tables))
    done = cli("run", fleet, "--out", tmp_path / "run")
    processes = json.loads((tmp_path / "run" / "report.json").read_text())["processes"]
    assert [job["name"] for job in processes if job["outcome"] == "bankrupt"] == [], done.err


@only("node")
def test_job_whose_reward_takes_no_stake_starts_with_little(private_mode):
    node = private_mode(tables=EXAMINER).home
    node.request("account", "new", "lab", "--funds", "5J")
    flags = ("--wait", "--account", "lab", "--reward", "record")
    output_of("submit", "--node", node.state, *flags, "--", "echo", "score 1")
    (job,) = json.loads(node.request("ps", "--all", "--json"))
    assert (job["outcome"], job["exit_code"]) == ("finished", 0)
