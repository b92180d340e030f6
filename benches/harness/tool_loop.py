"""A mock whose model asks for one shell command in each step, and answers in the last."""

from __future__ import annotations

import json
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from harness import REPOSITORY

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import Behavior, Provider, Usage, serving
from support.provider.server import Handler

if TYPE_CHECKING:
    from collections.abc import Iterator

    from support.provider.request import Request, Stream

ANSWER: Final = "42"
MODEL: Final = "gpt-4.1-mini"
_OUTPUT_BYTES_MIN: Final = 4_000
"""Each command prints this much, which joins the conversation."""


def task_microusd(steps: int) -> int:
    """Returns the invoice of one task, rounded down."""
    return int(sum(_usage(step).exact_microusd for step in range(1, steps + 1)))


@contextmanager
def serving_steps(steps: int, *, latency_ms: int = 0, hold: bool = False) -> Iterator[Provider]:
    """Runs the mock in a background thread."""
    with serving(Behavior(tool_calls=steps - 1, latency_ms=latency_ms, hold=hold)) as provider:
        provider.RequestHandlerClass = _StepHandler
        yield provider


def _usage(step: int) -> Usage:
    return Usage(MODEL, input_tokens=1_000 * step, output_tokens=200)


class _StepHandler(Handler):
    """Skips the validation of the tests' mock, whose CPU time would compete with the agents."""

    def _dispatch(self, request: Request) -> dict[str, Any] | Stream:
        if request.path != "/v1/chat/completions":
            return super()._dispatch(request)
        body, request.body = request.body, {}  # The provider keeps every request.
        results = [one["content"] for one in body["messages"] if one["role"] == "tool"]
        if results and len(json.dumps(results[-1])) < _OUTPUT_BYTES_MIN:
            request.status = 400
            return {"error": {"message": f"the command failed: {results[-1]}"}}
        step = len(results) + 1
        message: dict[str, Any] = {"role": "assistant", "content": ANSWER}
        if len(results) < request.behavior.tool_calls:
            name = next(iter(body["tools"][0]["function"]["parameters"]["properties"]))
            arguments = json.dumps({name: f"seq {step}000000 {step}000520"})
            function = {"name": "bash", "arguments": arguments}
            call = {"id": f"call{step}", "type": "function", "function": function}
            message |= {"content": None, "tool_calls": [call]}
        request.bill(usage := _usage(step))
        reason = "stop" if message["content"] else "tool_calls"
        return {
            "id": "c",
            "object": "chat.completion",
            "created": 1,
            "model": body["model"],
            "choices": [{"index": 0, "finish_reason": reason, "message": message}],
            "usage": {
                "prompt_tokens": usage.prompt_tokens,
                "completion_tokens": usage.output_tokens,
                "total_tokens": usage.total_tokens,
            },
        }
