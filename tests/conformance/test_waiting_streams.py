"""A stream that waits for funds is kept open in every mode, and gets its whole reply."""

from support.conformance.script_job import ScriptJob
from support.provider import directive

SCRIPT = """
import json, os
from urllib.request import Request, urlopen

def call(text):
    messages = [{"role": "user", "content": text}]
    body = json.dumps({"model": "gpt-5", "stream": True, "messages": messages}).encode()
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    headers |= {"content-type": "application/json", "x-stainless-timeout": "0.1"}
    return urlopen(Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers))

first = call(%r)
assert any(b"chatcmpl" in line for line in first)
assert call("hi").read().endswith(b"data: [DONE]\\n\\n")
first.read()
call("The assertions have passed.").read()
"""


def test_stream_waits_for_funds_beyond_its_clients_timeout(mode):
    script = SCRIPT % directive(stream_ms=1_000)
    result = mode.run(ScriptJob(script=script, funds=None, spend_max="0.50USD"))
    assert (result.billed("calls"), result.billed("failed")) == (3, 0)
    assert result.billed("cost_microusd") == result.invoice.total_microusd
