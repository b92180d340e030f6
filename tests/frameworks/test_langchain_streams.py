"""LangChain, which limits the time between events, outlasts trials and waits for funds."""

import json
import sys

import pytest

from support.frameworks.project import PROGRAMS, Run
from support.provider import ANSWER, directive

LONG_RUN_S = 900
pytestmark = [pytest.mark.slow, pytest.mark.timeout(LONG_RUN_S)]
MODES = {
    "chat": {"use_responses_api": False},
    "responses": {"use_responses_api": True},
}


def stream_all(project, provider, limit, options, prompts):
    out = project.home / "run"
    maxwell = (sys.executable, "-m", "maxwell", "run", "--out", out, "--spend-max", limit)
    program = ("python", PROGRAMS / "langchain_streams.py", json.dumps(options), *prompts)
    environ = provider.environ("openai")
    done = project.execute(*maxwell, "--", *program, environ=environ, timeout_s=LONG_RUN_S)
    assert done.returncode == 0, done.stderr
    run = Run(done.returncode, done.stdout, done.stderr, out)
    assert run.billed("cost_microusd") == provider.invoice.total_microusd
    messages = list(map(json.loads, done.stdout.splitlines()))
    assert [message["text"] for message in messages] == [ANSWER] * len(prompts)
    assert {message["model_name"] for message in messages} == {"gpt-5"}
    return messages


@pytest.mark.parametrize("mode", MODES)
def test_streams_that_outlast_the_default_timeout_are_paid_once(project, provider, mode):
    stream_all(project, provider, "5USD", MODES[mode], [directive(stream_ms=130_000)] * 8)
    assert len(provider.invoice.lines) == 8


def test_structured_output_outlasts_the_default_timeout(project, provider):
    options = {"model_kwargs": {"response_format": {"type": "json_object"}}}
    stream_all(project, provider, "1USD", options, [directive(stream_ms=130_000)] * 2)
    assert len(provider.invoice.lines) == 2


@pytest.mark.parametrize("mode", MODES)
def test_short_timeout_survives_a_wait_and_a_cut_trial(project, provider, mode):
    options = MODES[mode] | {"stream_chunk_timeout": 20, "timeout": 600, "service_tier": "default"}
    prompts = [directive(stream_ms=30_000, output_tokens=30_000)] * 2
    messages = stream_all(project, provider, "1.4USD", options, prompts)
    assert [message["output_tokens"] for message in messages] == [30_000] * 2
    whole = [line for line in provider.invoice.lines if not line.truncated]
    assert len(provider.invoice.lines) > len(whole) == 2
    if mode == "responses":
        assert all(provider.stored_tokens[message["id"]] > 30_000 for message in messages)
