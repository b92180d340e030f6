"""`--discount cache` marks a continued conversation in every mode, and bills what was invoiced."""

import pytest

from support.conformance import steps
from support.conformance.job import Job
from support.provider import ANSWER, MarkedCache


@pytest.mark.tier("test", cases=["command"])
def test_the_third_call_reads_the_cache(mode, provider):
    provider.traffic.marked_cache = MarkedCache()
    opening = steps.user("word " * 1_000)
    turn = [{"role": "assistant", "content": ANSWER}, *steps.user("Go on.")]
    calls = [steps.message(messages=opening + turn * count) for count in range(3)]
    (bill,) = mode.run(Job(calls, funds=None, spend_max="1USD", discount="cache")).record["models"]
    lines = provider.invoice.lines
    assert [line.passes[0].cached_tokens > 0 for line in lines] == [False, False, True]
    plain_microusd = sum(3 * line.input_tokens + 15 * line.output_tokens for line in lines)
    assert int(bill["cost_microusd"]) == provider.invoice.total_microusd
    assert int(bill["cache_saved_microusd"]) == plain_microusd - provider.invoice.total_microusd


def test_the_summary_counts_rejected_markers(mode, provider):
    provider.traffic.marked_cache = MarkedCache(rejection="cache_control is not permitted")
    turn = [{"role": "assistant", "content": ANSWER}, *steps.user("Go on.")]
    calls = [steps.message(messages=steps.user("hi") + turn * count) for count in range(2)]
    result = mode.run(Job(calls, funds=None, discount="cache"))
    assert result.billed("markers_rejected") == 1
    for text in (result.summary, mode.why(result.run)):
        assert "the provider rejected the markers of 1 call" in text
