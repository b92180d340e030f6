"""Gemini 4 as Google's guide "Long decode" and OpenRouter's migration guide describe it.

A request yields at most 65,536 tokens, or 32,768 without streaming, and then a continuation token.
The output maximum covers the whole answer. A request is billed for the earlier output as input.
"""

import base64
import json
from contextlib import contextmanager
from typing import NamedTuple

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.scripted import EVENT_STREAM, Reply, ScriptedProvider

MODEL = "gemini-4-argon"
ANSWER = "42"
PROMPT_TOKENS = 10
INPUT_MICROUSD, OUTPUT_MICROUSD = 4, 20
CHECKPOINT_TOKENS = 20_000


class Part(NamedTuple):
    """The output of one request. `token` continues it."""

    maximum: int | None
    input_tokens: int
    output_tokens: int
    reason: str
    token: str

    @property
    def text(self):
        return ANSWER if self.reason == "STOP" else ""


def token_for(tokens):
    """Has both characters in which the alphabets of base64 differ."""
    return base64.b64encode(b"\xfb\xff\xbf%d" % tokens).decode()


class LongAnswers(ScriptedProvider):
    def __init__(self, needed_tokens, breaks_once):
        super().__init__()
        self.needed_tokens, self.breaks_once = needed_tokens, breaks_once
        self.parts = []

    @property
    def invoice_microusd(self):
        return sum(
            part.input_tokens * INPUT_MICROUSD + part.output_tokens * OUTPUT_MICROUSD
            for part in self.parts
        )

    def answer(self, seen):
        if seen.path.endswith(":countTokens"):
            return Reply({"totalTokens": PROMPT_TOKENS})  # It ignores a continuation token.
        if "/models/" in seen.path:
            api = self.generate
        elif seen.path.endswith("/interactions"):
            api = self.interact
        elif seen.path.endswith("/chat/completions"):
            api = self.chat
        elif seen.path.endswith("/responses"):
            api = self.respond
        else:
            return Reply({}, 404)
        is_stream = bool(seen.json.get("stream")) or "stream" in seen.path
        events = api(seen.json, is_stream)
        if not is_stream:
            return Reply(*events)
        text = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
        return Reply(text.encode(), headers=EVENT_STREAM)

    def decode(self, maximum, token, is_stream):
        earlier = int(base64.urlsafe_b64decode(token)[3:]) if token else 0
        needed, total = self.needed_tokens, maximum or 65_536
        part_max = 65_536 if is_stream else 32_768
        end = max(earlier, min(needed, total, earlier + part_max))
        reason = "STOP" if end == needed else "MAX_TOKENS" if end >= total else "CONTINUATION"
        if self.breaks_once and not self.parts:
            end, reason = CHECKPOINT_TOKENS, ""
        token = "" if reason == "STOP" else token_for(end)
        part = Part(maximum, PROMPT_TOKENS + earlier, end - earlier, reason, token)
        self.parts.append(part)
        return part

    def generate(self, body, is_stream):
        maximum = body.get("generationConfig", {}).get("maxOutputTokens")
        part = self.decode(maximum, body.get("continuationToken"), is_stream)
        candidate = {"content": {"role": "model", "parts": [{"text": part.text}]}}
        candidate |= {"continuationToken": part.token} if part.token else {}
        candidate |= {"finishReason": part.reason} if part.reason else {}
        usage = {"promptTokenCount": part.input_tokens, "candidatesTokenCount": part.output_tokens}
        return [{"candidates": [candidate], "usageMetadata": usage}]

    def interact(self, body, is_stream):
        maximum = body.get("generation_config", {}).get("max_output_tokens")
        part = self.decode(maximum, body.get("continuation_token"), is_stream)
        statuses = {"STOP": "completed", "MAX_TOKENS": "incomplete"}
        usage = {"total_input_tokens": part.input_tokens, "total_output_tokens": part.output_tokens}
        interaction = {
            "id": f"v1_{len(self.parts)}",
            "status": statuses.get(part.reason, "requires_continuation"),
            "usage": usage,
        } | ({"continuation_token": part.token} if part.token else {})
        text = {"type": "text", "text": part.text}
        if is_stream:
            return [
                {"event_type": "step.start", "index": 0, "step": {"type": "model_output"}},
                {"event_type": "step.delta", "index": 0, "delta": text},
                {"event_type": "interaction.completed", "interaction": interaction},
            ]
        return [interaction | {"steps": [{"type": "model_output", "content": [text]}]}]

    def chat(self, body, is_stream):
        details = body["messages"][-1].get("reasoning_details") or [{}]
        maximum = body.get("max_tokens") or body.get("max_completion_tokens")
        part = self.decode(maximum, details[-1].get("data"), is_stream)
        message = {"role": "assistant", "content": part.text}
        if part.token:
            message["reasoning_details"] = [{"type": "reasoning.encrypted", "data": part.token}]
        end = {"finish_reason": "length" if part.token else "stop"}
        end["native_finish_reason"] = part.reason
        usage = {"prompt_tokens": part.input_tokens, "completion_tokens": part.output_tokens}
        if is_stream:
            last = {"choices": [{"delta": {}} | end], "usage": usage}
            return [{"choices": [{"delta": message}]}, last]
        return [{"choices": [{"message": message} | end], "usage": usage}]

    def respond(self, body, is_stream):
        token = body["input"][-1].get("encrypted_content")
        part = self.decode(body.get("max_output_tokens"), token, is_stream)
        item = {"type": "reasoning", "summary": [], "encrypted_content": part.token}
        if not part.token:
            item = {"type": "message", "content": [{"type": "output_text", "text": part.text}]}
        usage = {"input_tokens": part.input_tokens, "output_tokens": part.output_tokens}
        response = {"status": part.reason, "output": [item], "usage": usage}
        return [{"type": "response.completed", "response": response} if is_stream else response]


@contextmanager
def long_answers(directory, microusd, needed_tokens, *, breaks_once=False):
    """Yields the provider and a gateway in front of it, and then checks that the limit held."""
    tariff = directory / "tariff.toml"
    tariff.write_text(
        f'"*{MODEL}" = {{ input = "{INPUT_MICROUSD} USD", output = "{OUTPUT_MICROUSD} USD" }}'
    )
    purse = Purse(None, microusd)
    with LongAnswers(needed_tokens, breaks_once) as provider:
        environ = {
            "MAXWELL_TARIFF": str(tariff),
            "GEMINI_API_KEY": "fake",
            "GOOGLE_GEMINI_BASE_URL": provider.url,
            "OPENROUTER_API_KEY": "fake",
            "OPENROUTER_API_BASE": f"{provider.url}/api/v1",
        }
        run = GatewayHarness(ThreadGateway(purse), environ)
        try:
            yield provider, run
        finally:
            run.close()
    assert purse.reserved == purse.overrun == NOTHING
    assert microusd is None or provider.invoice_microusd <= microusd
