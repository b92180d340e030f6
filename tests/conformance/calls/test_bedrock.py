"""Amazon Bedrock calls are counted in every mode, and a sandbox never sees the credentials."""

import pytest

from support.conformance.job import Job
from support.conformance.steps import INSPECT
from support.runtimes.command.sandbox import skip_without_sandbox
from support.scripted.bedrock import SECRET, SESSION, SONNET, Bedrock

CONVERSE = ["call", "bedrock", f"/model/{SONNET}/converse", {"messages": []}]


@pytest.mark.tier("test", cases=["command-False"])
@pytest.mark.parametrize("confine", [False, True])
def test_calls_are_signed_and_limited(mode, confine):
    if confine:
        skip_without_sandbox()
    with Bedrock() as bedrock:
        plan = [INSPECT, *[CONVERSE] * 4]
        job = Job(
            plan, services=(), environ=bedrock.environ(), spend_max="0.05USD", confine=confine
        )
        result = mode.run(job)
    assert result.statuses == [200, 200, 200, 402], result.summary
    assert result.billed("cost_microusd") == sum(bedrock.invoice) <= 50_000
    environ = result.run.events("inspect")[0]["environ"]
    assert environ["AWS_DEFAULT_REGION"] == "us-east-1"
    assert [secret in str(environ) for secret in (SECRET, SESSION)] == [not confine] * 2
