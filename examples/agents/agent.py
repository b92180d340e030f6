"""A small tool-calling agent for any OpenAI-compatible API. It knows nothing about Maxwell."""

import json
import os
import urllib.request
from collections.abc import Callable
from typing import Any


def solve(task: str, *tools: Callable[[str], str]) -> str:
    """Lets the model call the tools until it answers."""
    by_name = {tool.__name__: tool for tool in tools}
    messages: list[dict[str, Any]] = [{"role": "user", "content": task}]
    while True:
        reply = _chat(messages, [_describe(tool) for tool in tools])
        if not reply.get("tool_calls"):
            return reply["content"]
        messages.append(reply)
        for call in reply["tool_calls"]:
            function = call["function"]
            result = by_name[function["name"]](json.loads(function["arguments"])["name"])
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


def _describe(tool: Callable[[str], str]) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"name": {"type": "string"}}}
    function = {"name": tool.__name__, "description": tool.__doc__, "parameters": parameters}
    return {"type": "function", "function": function}


def _chat(messages: list[dict[str, Any]], tools: list[dict[str, Any]]) -> dict[str, Any]:
    request = urllib.request.Request(  # noqa: S310
        os.environ.get("OPENAI_BASE_URL", "https://api.openai.com/v1") + "/chat/completions",
        json.dumps({"model": "gpt-4.1", "messages": messages, "tools": tools}).encode(),
        {
            "Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}",
            "Content-Type": "application/json",
        },
    )
    with urllib.request.urlopen(request) as response:  # noqa: S310
        return json.load(response)["choices"][0]["message"]
