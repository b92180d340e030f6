"""Long histories and concurrent streams are billed exactly, and `status` shows the load."""

import json

import pytest

from support.conformance import steps
from support.conformance.deployment import output_of
from support.conformance.job import Job


@pytest.mark.tier("ci", cases=["node"])
def test_concurrent_streams_with_long_histories_match_the_invoice(mode):
    def history():
        earlier = [{"role": role, "content": 'é "quoted"\n' * 40} for role in ("user", "assistant")]
        return earlier * 5 + steps.user(steps.prompt(output_tokens=200))

    calls = [
        steps.chat(messages=history(), stream=True, max_tokens=500),
        steps.message(messages=history(), stream=True),
    ]
    result = mode.run(Job([steps.parallel(*[[call] for call in calls * 5])], spend_max="5USD"))
    assert result.statuses == [200] * 10
    assert len({call["text"].count("data:") for call in result.run.events("call")}) == 2
    assert result.billed("cost_microusd") == result.invoice.total_microusd
    if hasattr(mode, "worker"):
        where = ("--node", mode.worker.state)
        load = json.loads(output_of("status", "--json", *where))["gateway"]
        assert 1 <= load["workers"] <= load["workers_max"]
        assert " of at most " in output_of("status", *where)
