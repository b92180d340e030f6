"""Calls whose output maximum does not bound their cost exceed a limit by at most one call."""

import json

import pytest

import maxwell
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import cli
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import chat, ignore_refusal, parallel, prompt, response
from support.conformance.task_lists import AGENT

REASONING = prompt(output_tokens=30_000, ignore_maximum=True, latency_ms=200)
GROK = chat(REASONING, model="grok-4.3", max_tokens=300)
"""Costs 0.075 USD."""
WARNING = "the limit is not guaranteed"


@pytest.mark.tier("ci", cases=["command"])
def test_concurrent_calls_stop_at_the_first_overrun(mode):
    job = Job([parallel(*[[ignore_refusal(GROK)]] * 20)], spend_max="0.10USD")
    result = mode.run(job).verify("bankrupt", overrun=True)
    assert len(result.invoice.lines) == 2
    assert result.warnings.count(WARNING) == 1


@only(*DAEMON_MODES)
@pytest.mark.parametrize("limit", ["total", "grant"])
def test_tasks_of_a_batch_stop_at_the_first_overrun(mode, provider, tmp_path, limit):
    flags = ("--wait", "--count=6", "--parallel=6")
    command = ("python3", "-IS", "-c", AGENT.partition("print")[0], json.dumps(GROK[-1]))
    before, keys = len(provider.invoice.lines), provider.environ("openai")
    if limit == "total":
        flags += ("--total-spend-max=0.10USD",)
    else:
        with maxwell.connect_sync(mode.home.state) as node:
            grant = node.make_grant(NewGrant(energy="10MJ", spend_max="0.10USD"))
        keys |= {"MAXWELL_GRANT": grant.token}
    done = cli(
        "submit", "--node", mode.home.state, *flags, "--", *command, cwd=tmp_path, environ=keys
    )
    assert 1 <= len(provider.invoice.lines) - before <= 2, done.err
    assert done.err.count(WARNING) == 1, done.err


@only("command")
@pytest.mark.parametrize("limit", ["0.01USD", None])
def test_pro_mode_is_served_whole_and_only_a_limit_causes_a_warning(mode, provider, limit):
    call = response(model="gpt-5", reasoning={"mode": "pro"}, max_output_tokens=300)
    result = mode.run(Job([parallel([call], [call])], spend_max=limit)).verify("finished")
    assert result.statuses == [200] * 2
    assert provider.requests[-1].body["max_output_tokens"] == 300
    assert result.warnings.count(WARNING) == bool(limit)
