"""`maxwell pause` and `maxwell resume` work alike on a node and in a cluster."""

import json

import pytest

from support.conformance.deployment import cli
from support.conformance.job import Job
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.pausing import await_paused, pausable, status
from support.conformance.steps import PAUSE, one_cent_call
from support.program import await_true


@pytest.mark.tier("ci", cases=["node"])
@only(*DAEMON_MODES)
@also_in_vm
def test_call_in_flight_is_billed_and_only_resume_ends_the_pause(mode, request):
    run = mode.start(Job([one_cent_call(hold=True), one_cent_call()], spend_max="1USD"))
    await_true("the first call is in flight", lambda: run.invoice.lines)
    (paused,) = json.loads(mode.home.request("pause", run.name, "--json"))
    assert (paused["paused"], paused["paused_by_user"]) == (True, True)
    request.addfinalizer(mode.provider.release.clear)
    mode.provider.release.set()
    await_true("the call is billed", lambda: status(mode, run)["models"])
    funded = cli("fund", run.name, "1J", "--node", mode.home.state)
    assert (funded.code, "maxwell resume" in funded.err) == (0, True)
    assert " paused " in mode.home.request("ps")
    assert f"maxwell resume {run.name}" in mode.why(run)
    assert len(run.invoice.lines) == 1
    assert mode.home.request("resume", run.name) == f"{run.name}\n"
    assert mode.wait(run).verify("finished").statuses == [200, 200]


@only("node")
@pytest.mark.parametrize(
    ("job", "remedy"),
    [
        (pausable(module="samples:spin.wasm", pause_reserve="1.5J"), "3"),
        (Job([one_cent_call()] * 2, spend_max="0.015USD", on_spend_max="pause"), "--spend-max"),
    ],
)
def test_resume_names_the_remedy_for_another_pause(mode, job, remedy):
    run = mode.start(job)
    await_paused(mode, run)
    mode.home.request("pause", run.name)
    await_true(
        "only the reserve is left",
        lambda: not job.module or status(mode, run)["balance_credits"] < 1_500_000,
    )
    refused = cli("resume", run.name, "--node", mode.home.state)
    assert refused.code
    assert f"maxwell fund {run.name} {remedy}" in " ".join(refused.err.split())
    assert status(mode, run)["paused_by_user"]
    mode.home.request("kill", run.name)
    assert mode.wait(run).record["outcome"] == "killed"


@only("node")
def test_grant_holder_pauses_only_its_own_jobs_and_only_while_the_grant_lasts(mode):
    own, other = (mode.home.request("grant", "new", "20MJ").strip() for _ in range(2))
    run = mode.start(Job([PAUSE], environ={"MAXWELL_GRANT": own}))
    run.await_pause()
    for action in ("pause", "resume", "pause"):
        arguments = (action, run.name, "--node", mode.home.state)
        assert "not found" in cli(*arguments, environ={"MAXWELL_GRANT": other}).err
        assert cli(*arguments, environ={"MAXWELL_GRANT": own}).code == 0
    mode.home.request("grant", "revoke", own)
    assert mode.wait(run).record["paused_by_user"]
