"""boto3's calls to Amazon Bedrock are billed what was invoiced."""

import pytest

from support.runtimes.command.sandbox import skip_without_sandbox
from support.scripted.bedrock import ANSWER, SECRET, SONNET, Bedrock

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_confined", [False, True])
def test_bill_equals_invoice(harness_project, is_confined):
    if is_confined:
        skip_without_sandbox()
    options = ("--confine", "--env", "MODEL") if is_confined else ()
    with Bedrock() as bedrock:
        run = harness_project.run_agent("boto3", bedrock.environ() | {"MODEL": SONNET}, *options)
    assert (run.code, run.stdout.splitlines()) == (0, [ANSWER] * 2), run.stderr
    assert (run.billed("calls"), run.billed("cost_microusd")) == (2, sum(bedrock.invoice))
    assert "only Amazon Bedrock calls are counted" in run.stderr
    assert SECRET not in run.stderr
