"""Endpoints without a price pass through unless a limit must hold, and every report names them."""

import pytest

from support.conformance.call_log import source
from support.conformance.deployment import output_of
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import unwrapped
from support.conformance.steps import PAUSE, call, chat, ignore_refusal, one_cent_call
from support.program import await_true
from support.provider import openai_api

CREATE = call("openai", "/batches", {"input_file_id": "file_1"})
CANCEL = call("openai", "/batches/batch_1/cancel", {})
WARNING = "POST /batches is not counted"


@pytest.fixture(autouse=True)
def _batch_api(monkeypatch):
    for _, _, path, _ in (CREATE, CANCEL):
        monkeypatch.setitem(openai_api.ROUTES, path, lambda _: {"id": "batch_1"})


def test_soft_limit_stops_new_work_but_not_a_cancellation(mode):
    plan = [CREATE, one_cent_call(), ignore_refusal(CREATE), CANCEL]
    result = mode.run(Job(plan, spend_max="0.005USD", soft_limit=True))
    assert result.statuses == [200, 200, 402, 200]
    assert (result.billed("calls"), result.billed("uncounted")) == (1, 2)
    assert result.billed("cost_microusd") == result.invoice.total_microusd


@only("node", "cluster")
def test_job_with_a_limit_is_warned_while_it_runs(mode):
    run = mode.start(Job([CREATE, PAUSE], spend_max="1USD", soft_limit=True))
    run.await_pause()
    await_true("the warning is shown", lambda: WARNING in mode.why(run))
    run.resume()
    mode.wait(run).verify("finished")


def test_job_with_a_limit_is_warned_once(mode):
    job = Job([CREATE, CREATE, CANCEL], spend_max="1USD", soft_limit=True)
    warnings = mode.run(job).verify("finished").warnings
    assert (warnings.count(WARNING), warnings.count("is not counted")) == (1, 1)


@only("command")
def test_job_without_a_limit_is_not_advised_one_that_would_not_count_the_request(mode):
    result = mode.run(Job([CREATE], funds=None)).verify("finished")
    assert (result.warnings, "--spend-max" in result.summary) == ("", False)


def test_reports_name_the_requests(mode):
    result = mode.run(Job([CREATE, one_cent_call(), CANCEL])).verify("finished")
    for text in map(unwrapped, (result.summary, mode.why(result.run))):
        assert "at least 0.01 USD" in text
        assert "counted: 2 requests to POST /batches, POST /batches/*/cancel" in text
    row = output_of("calls", result.run.name, *source(mode, result.run)).splitlines()[1]
    assert all(text in row for text in ("POST /batches", "unknown", "not counted"))


def test_hard_limit_serves_a_prefix_and_advises_no_limit_for_the_rest(mode):
    foundry = chat(service="azure", path="/models/chat/completions?api-version=1")
    result = mode.run(
        Job([foundry, CREATE], spend_max="1USD", services=("openai", "azure"))
    ).verify("finished")
    assert result.statuses == [200, 404]
    refusal = result.run.events("call")[-1]["text"]
    assert "no limit would count it" in refusal
    assert "--soft-limit" not in refusal


@only("command")
@pytest.mark.parametrize("options", [{"energy_max": "1MJ"}, {"confine": True}])
def test_energy_limit_and_confinement_rule_them_out(mode, options):
    assert mode.run(Job([CREATE], **options)).verify("finished").statuses == [404]


@only("node", "cluster")
def test_daily_limit_closes_the_route_of_a_running_job(private_mode):
    mode = private_mode()
    mode.home.request("account", "new", "team", "--funds", "1MJ")
    calls = [one_cent_call()] * 4  # In a cluster, they earn the job a lease.
    run = mode.start(Job([CREATE, *calls, PAUSE, CREATE], funds="1kJ", account="team"))
    run.await_pause()
    mode.home.request("account", "limit", "team", "5USD/day")
    run.resume()
    assert mode.wait(run).verify("finished").statuses == [200] * 5 + [404]
    assert "daily limit" in run.events("call")[-1]["text"]
