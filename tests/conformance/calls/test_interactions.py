"""Gemini's Interactions API is billed and limited, streamed or not, with its stored history."""

import pytest

from support.conformance.job import Job
from support.conformance.steps import PREVIOUS_ID, interaction, prompt

LONG = interaction(prompt(125_000), generation_config={"max_output_tokens": 300})
"""It costs almost four cents."""


@pytest.mark.tier("test", cases=["command-False"])
@pytest.mark.parametrize("confine", [False, True])
def test_a_stored_conversation_is_billed_as_invoiced(mode, confine):
    continued = {"previous_interaction_id": PREVIOUS_ID}
    plan = [interaction(), interaction(**continued), interaction(stream=True, **continued)]
    job = Job(plan, spend_max="0.20USD", services=("gemini",), confine=confine)
    assert mode.run(job).verify("finished").statuses == [200] * 3


@pytest.mark.parametrize(("soft_limit", "served"), [(False, 2), (True, 3)])
def test_a_limit_stops_the_calls(mode, soft_limit, served):
    result = mode.run(
        Job([LONG] * 4, spend_max="0.10USD", services=("gemini",), soft_limit=soft_limit)
    )
    assert result.statuses == [200] * served + [402]
    assert result.billed("cost_microusd") == result.invoice.total_microusd
