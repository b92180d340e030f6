"""The test provider's replies are valid by the types of the providers' own SDKs."""

import json

import pytest
import urllib3

from support.frameworks.project import PROGRAMS
from support.provider import KEYS

pytestmark = pytest.mark.slow

MESSAGES = [{"role": "user", "content": "What is 2 + 2?"}]
SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
FUNCTION = {"name": "add", "parameters": SCHEMA}
CHAT_TOOL = {"type": "function", "function": FUNCTION}
APIS = {
    # Service, path, request, tool, reply type and stream event type.
    "chat": (
        "openai",
        "/v1/chat/completions",
        {"model": "gpt-4o", "messages": MESSAGES},
        CHAT_TOOL,
        "openai.types.chat:ChatCompletion",
        "openai.types.chat:ChatCompletionChunk",
    ),
    "responses": (
        "openai",
        "/v1/responses",
        {"model": "gpt-5", "input": MESSAGES},
        {"type": "function", **FUNCTION},
        "openai.types.responses:Response",
        "openai.types.responses:ResponseStreamEvent",
    ),
    "messages": (
        "anthropic",
        "/v1/messages",
        {"model": "claude-sonnet-4-6", "messages": MESSAGES, "max_tokens": 1_000},
        {"name": "add", "input_schema": SCHEMA},
        "anthropic.types.beta:BetaMessage",
        "anthropic.types.beta:BetaRawMessageStreamEvent",
    ),
    "gemini": (
        "gemini",
        "/v1beta/models/gemini-2.5-flash:generateContent",
        {"contents": [{"parts": [{"text": "What is 2 + 2?"}]}]},
        {"functionDeclarations": [FUNCTION]},
        "google.genai.types:GenerateContentResponse",
        "google.genai.types:GenerateContentResponse",
    ),
    "ollama-chat": (
        "ollama",
        "/api/chat",
        {"model": "llama3.2", "messages": MESSAGES},
        CHAT_TOOL,
        "ollama:ChatResponse",
        "ollama:ChatResponse",
    ),
    "ollama-generate": (
        "ollama",
        "/api/generate",
        {"model": "llama3.2", "prompt": "What is 2 + 2?"},
        None,
        "ollama:GenerateResponse",
        "ollama:GenerateResponse",
    ),
}


def post(url, service, body):
    """Returns the JSON objects of a plain, server-sent events or NDJSON reply."""
    headers = {"Authorization": f"Bearer {KEYS.get(service)}", "anthropic-version": "2023-06-01"}
    with urllib3.PoolManager() as pool:
        reply = pool.request("POST", url, json=body, headers=headers | {"Connection": "close"})
    assert reply.status == 200, reply.data
    lines = (line.removeprefix(b"data: ") for line in reply.data.splitlines())
    objects = [json.loads(line) for line in lines if line.startswith(b"{")]
    assert objects
    return [value for value in objects if value != {"type": "ping"}]


@pytest.mark.parametrize("api", APIS)
def test_replies_match_the_sdk_types(project, provider, api):
    service, path, request, tool, reply_type, event_type = APIS[api]
    url = provider.url + path
    stream_url = url.replace(":generateContent", ":streamGenerateContent?alt=sse")
    stream = {"stream": True}
    if api == "chat":
        stream["stream_options"] = {"include_usage": True}
    pairs = []
    for body in (request, request | {"tools": [tool] if tool else []}):
        pairs += [(reply_type, reply) for reply in post(url, service, body | {"stream": False})]
        pairs += [(event_type, event) for event in post(stream_url, service, body | stream)]
    done = project.execute("python", PROGRAMS / "validate_replies.py", stdin=json.dumps(pairs))
    assert done.stdout == f"{len(pairs)}\n", done.stderr
