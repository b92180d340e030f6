"""The README's agent command counts the Amazon Bedrock calls of boto3 and LiteLLM."""

import pytest

from support.scripted.bedrock import ANSWER, SONNET, Bedrock

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_token", [False, True])
def test_calls_are_billed_as_invoiced(harness_project, has_token):
    with Bedrock() as bedrock:
        run = harness_project.run_agent(
            "bedrock", bedrock.environ(has_token=has_token) | {"MODEL": SONNET}
        )
    assert run.code == 0, run.stderr
    assert run.stdout.splitlines() == [ANSWER] * 4
    assert run.billed("calls") == len(bedrock.invoice) == 4
    assert run.billed("cost_microusd") == sum(bedrock.invoice)
