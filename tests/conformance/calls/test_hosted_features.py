"""Search, images, speech and compressed requests are billed; a limit rejects unbounded tools."""

import pytest

from support.conformance.job import Job
from support.conformance.steps import call, chat, message, response, user

SEARCH = response(tools=[{"type": "web_search"}], max_tool_calls=1, max_output_tokens=300)
IMAGE = call("openai", "/images/generations", {"model": "gpt-image-1", "prompt": "A heron"})
SPEECH = call("openai", "/audio/speech", {"model": "tts-1", "input": "Hello", "voice": "alloy"})
TOOL_SEARCH = response(tools=[{"type": "tool_search"}], max_output_tokens=300)
CODEX_SEARCH = call("openai", "/alpha/search", {"id": "session", "model": "gpt-4o", "commands": {}})
CODE = response(tools=[{"type": "code_interpreter"}], max_output_tokens=300)


@pytest.mark.tier("test", cases=["command"])
def test_a_dollar_limit_serves_what_has_a_bound(mode):
    claude_search = message(tools=[{"type": "web_search_20250305", "name": "web_search"}])
    plan = [
        SEARCH,
        claude_search,
        TOOL_SEARCH,
        CODEX_SEARCH,
        IMAGE,
        SPEECH,
        (*chat(), "zstd"),
        CODE,
    ]
    result = mode.run(Job(plan, spend_max="2USD")).verify("finished")
    assert result.statuses == [200] * 7 + [400]
    refusal = result.run.events("call")[-1]["text"]
    assert "'code_interpreter' is not served under a hard limit" in refusal
    assert "--soft-limit" in refusal


def test_a_tool_in_a_message_needs_a_bound_too(mode):
    def added(**definition):
        tool = {"type": "tool_definition", "definition": definition}
        system = {"role": "system", "content": [{"type": "tool_addition", "tool": tool}]}
        return message(messages=[*user("hi"), system])

    search = added(type="web_search_20250305", name="web_search", max_uses=2)
    fetch = added(type="web_fetch_20250910", name="web_fetch")
    result = mode.run(Job([search, fetch], spend_max="2USD")).verify("finished")
    assert result.statuses == [200, 400]


def test_a_soft_limit_serves_everything(mode):
    job = Job([SEARCH, TOOL_SEARCH, CODEX_SEARCH, CODE], spend_max="2USD", soft_limit=True)
    assert mode.run(job).verify("finished").statuses == [200] * 4


def test_a_confined_job_can_search(mode):
    job = Job([TOOL_SEARCH, CODEX_SEARCH], spend_max="2USD", confine=True)
    assert mode.run(job).verify("finished").statuses == [200] * 2


def test_an_energy_budget_serves_everything(mode):
    plan = [SEARCH, CODEX_SEARCH, IMAGE, SPEECH, CODE]
    assert mode.run(Job(plan)).verify("finished").statuses == [200] * 5


def test_an_energy_limit_rejects_what_it_cannot_count(mode):
    result = mode.run(Job([SEARCH, IMAGE, CODE], energy_max="1MJ")).verify("finished")
    assert result.statuses == [200, 200, 400]  # The image gets the default estimate.
