"""Under a dollar limit, pools stay concurrent, streams can be cancelled and new models work."""

from support.conformance.script_job import ScriptJob
from support.scripted.reasoning import Reasoning

SCRIPT = """
import json, os, urllib.request
from concurrent.futures import ThreadPoolExecutor

def post(text, **more):
    body = {"model": "gpt-5", "messages": [{"role": "user", "content": text}], **more}
    return urllib.request.urlopen(urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        json.dumps(body).encode(),
        {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    ))

with ThreadPoolExecutor(20) as pool:
    list(pool.map(lambda _: post("100").read(), range(20)))
    list(pool.map(lambda _: post("100").read(), range(20)))
post("1000", model="next-model").read()
with post("9000 stall", stream=True) as stream:
    stream.readline()
post("100").read()
"""


def test_pool_cancellation_and_fallback_price(mode):
    with Reasoning() as provider:
        job = ScriptJob(
            script=SCRIPT,
            services=(),
            environ=provider.environ,
            funds=None,
            spend_max="5USD",
            fallback_price="20USD,100USD",
        )
        result = mode.run(job)
    assert result.record["outcome"] == "finished", result.summary
    known, unlisted = result.record["models"]
    assert (known["calls"], known["estimated"], known["truncated"]) == (42, 1, 0)
    assert "USD estimated)" in result.summary
    assert "1 cancelled, charged an estimate" in mode.why(result.run)
    assert unlisted["cost_source"] == "fallback price"
    assert int(unlisted["cost_microusd"]) == 20 * unlisted["input_tokens"] + 100_000
    assert sum(provider.invoice) <= result.billed("cost_microusd") <= 5_000_000
