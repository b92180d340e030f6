"""A script for OpenAI and Anthropic that reasons in real time, and notices cancelled streams."""

from __future__ import annotations

import json
import threading
import time

from maxwell.util.fdio import wait_readable
from support.program import HANG_S
from support.scripted import EVENT_STREAM, Reply, ScriptedProvider

PRICES = {"gpt-5": (1.25, 10), "claude-sonnet-4-6": (3, 15), "next-model": (5, 25)}
"""List prices in micro-dollars per input and output token."""
CACHED_TOKENS = 50_000
REASONING_TOKENS_PER_S = 100


class Reasoning(ScriptedProvider):
    """The prompt is the number of output tokens, optionally followed by `stall`."""

    def __init__(self, *, keeps_billing=False):
        super().__init__()
        self.keeps_billing = keeps_billing
        self.invoice, self.maxima = [], []
        self.changed = threading.Condition()
        self.wave = 0
        """While positive, complete responses wait for `release`."""
        self.waiting = 0

    def release(self, *, holds_more):
        with self.changed:
            self.wave, self.waiting = self.wave + 1 if holds_more else 0, 0
            self.changed.notify_all()

    @property
    def environ(self):
        return {
            "OPENAI_BASE_URL": f"{self.url}/v1",
            "OPENAI_API_KEY": "sk-fake",
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": "sk-fake",
            "MAXWELL_TARIFF": "/nonexistent",
            "MAXWELL_GATEWAY_CANCEL": "" if self.keeps_billing else "openai,anthropic",
        }

    def answer(self, seen):
        body, input_tokens = seen.json, len(seen.body) // 4
        if seen.path.endswith("_tokens"):
            return Reply({"input_tokens": input_tokens})
        words = body["messages"][-1]["content"].split()
        maximum = body.get("max_completion_tokens") or body.get("max_tokens") or 128_000
        tokens = min(int(words[0]), maximum)
        self.maxima.append(maximum)
        if "stall" in words:
            return Reply(self._stall(seen, input_tokens, tokens), headers=EVENT_STREAM)
        with self.changed:
            self.waiting += 1
            wave = self.wave
            self.changed.wait_for(lambda: self.wave != wave or not wave, HANG_S)
        self._bill(body["model"], input_tokens, tokens)
        reason = "length" if tokens == maximum else "stop"
        choice = {"message": {"role": "assistant", "content": "x"}, "finish_reason": reason}
        usage = {"prompt_tokens": input_tokens, "completion_tokens": tokens}
        reply = {"model": body["model"], "service_tier": "default", "usage": usage}
        return Reply(reply | {"choices": [choice]})

    def _stall(self, seen, input_tokens, tokens):
        """Streams one word, then reasons silently until the client disconnects."""
        started, model = time.monotonic(), seen.json["model"]
        if seen.path.endswith("/messages"):
            usage = {"input_tokens": 10, "cache_read_input_tokens": CACHED_TOKENS}
            input_tokens = 10 + CACHED_TOKENS // 10
            message = {"model": model, "usage": usage | {"output_tokens": 1}}
            yield _event(type="message_start", message=message)
        else:
            yield _event(choices=[{"delta": {"content": "word"}}])
        if self.keeps_billing:
            self._bill(model, input_tokens, tokens)
            yield _event(choices=[{"delta": {}, "finish_reason": "stop"}])
            usage = {"prompt_tokens": input_tokens, "completion_tokens": tokens}
            yield _event(choices=[], usage=usage, service_tier="default")
        else:
            wait_readable(seen.connection, timeout_s=HANG_S)
            # Capped, so that a stalled test thread does not inflate the invoice.
            elapsed_s = min(1, time.monotonic() - started)
            reasoned_tokens = 1 + int(elapsed_s * REASONING_TOKENS_PER_S)
            self._bill(model, input_tokens, min(tokens, reasoned_tokens))

    def _bill(self, model, input_tokens, output_tokens):
        read, written = PRICES[model]
        self.invoice.append(input_tokens * read + output_tokens * written)

    def __exit__(self, *error):
        self.release(holds_more=False)
        super().__exit__(*error)


def _event(**fields):
    return f"data: {json.dumps(fields)}\n\n".encode()
