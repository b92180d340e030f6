"""`top_up` refills a job from its account and keeps the SIGTERM grace period."""

import pytest

from support.conformance.job import Job, toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.steps import spin

SAVE_ON_SIGTERM = """
import os, signal
signal.signal(signal.SIGTERM, lambda *_: (os.mkdir("saved"), os._exit(0)))
while True: pass
"""


@pytest.mark.tier("ci", cases=["1-node"])
@only("fleet", "node")
@pytest.mark.parametrize("joules", [5, 1])
@also_in_vm
def test_command_gets_sigterm_when_its_account_runs_out(mode, mode_name, joules):
    # A tenth of the account is left at SIGTERM, and must last for several accounting epochs.
    factor = 5 if mode.scale == 1 else 1
    funds, total = mode.joules(joules * factor), mode.joules(5 * factor)
    account = f"finite-{joules}-{mode.scale}"
    files = {"workload.py": SAVE_ON_SIGTERM}
    job = Job(funds=funds, top_up=True, account=account, files=files, services=())
    if mode_name == "fleet":
        result = mode.run(job, toml_table("[[account]]", {"name": account, "funds": total}))
    else:
        mode.home.request("account", "new", account, "--funds", total)
        result = mode.run(job)
    assert result.record["outcome"] == "bankrupt"
    assert (result.run.directory / "saved").exists(), result.summary
    assert f"account '{account}' ran out of credits" in mode.why(result.run)
    assert int(result.record["paid_credits"]) >= 4_000_000 * factor * mode.scale


@only("fleet")
@pytest.mark.parametrize("node", [{}, {"budget": "100J"}])
def test_dedicated_account_covers_energy_max(mode, node):
    job = Job([spin(0.4)], funds="1J", top_up=True, energy_max="20J", services=())
    mode.run(job, toml_table("[node]", node)).verify("finished")


@only("node")
def test_command_gets_sigterm_when_the_node_budget_runs_out(private_mode):
    job = Job(funds="2J", top_up=True, files={"workload.py": SAVE_ON_SIGTERM}, services=())
    result = private_mode(("--budget", "8J")).run(job)
    assert (result.run.directory / "saved").exists(), result.summary
