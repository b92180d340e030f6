"""Logic shared by all APIs: token counting, output limits, tool calls and billing."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, replace
from typing import Any

from support.provider.billing import MODELS, Invoice, InvoiceLine, Usage, canonical_name
from support.provider.rate_limits import Limiter
from support.provider.traffic import Call, RefusedError, Traffic

ANSWER = "Two plus two is four."
PIECES = re.findall(r" ?\S+", ANSWER)
BYTES_PER_TOKEN = 4


@dataclass(frozen=True)
class Behavior:
    output_tokens: int = 100
    """Length of the answer unless the request's maximum is lower."""
    cached_tokens: int = 0
    """Input tokens that are read from the prompt cache."""
    ignore_maximum: bool = False
    ignore_tier: bool = False
    omit_usage: bool = False
    disconnect: bool = False
    """Closes the connection halfway through the reply, and bills the output so far."""
    drop: bool = False
    """Closes the connection instead of answering, free of charge."""
    overload: bool = False
    """Reports an overload before any output, free of charge. A stream has the status 200."""
    fault_percent: int = 0
    """The share of calls that get one of `FAULTS` at random."""
    tokens_per_minute: int = 0
    """Refuses a request whose output maximum is larger, as OpenAI does."""
    latency_ms: int = 0
    """Delays the reply to an accepted call."""
    stream_ms: int = 0
    """Spreads the events of a stream evenly over this time."""
    hold: bool = False
    """Bills the call and delays the reply until `Provider.release` is set."""
    status: int = 0
    """Fails with this HTTP status, free of charge."""
    project_tier: str = "default"
    """OpenAI: the service tier of requests that name none."""
    stream_error: bool = False
    """Anthropic: sends an `error` event after `message_start`."""
    decline_after: int = -1
    """Anthropic: hands over to the first fallback model after this many output tokens."""
    tool_calls: int = 1
    """The number of tool results after which the model answers."""
    searches: int = 3
    """Web searches that the model runs unless the request's maximum is lower."""
    result_tokens: int = 5_000
    """The size of one search's results."""

    def overridden_by(self, text: str) -> Behavior:
        """Applies the last directive in a request's text."""
        found = re.findall(r"\[\[(\w+=\w+(?: \w+=\w+)*)\]\]", text)
        pairs = (word.split("=") for word in found[-1].split()) if found else ()
        return replace(self, **{key: int(v) if v.isdigit() else v for key, v in pairs})


def directive(**fields: int | str) -> str:
    """Returns prompt text that overrides fields of `Behavior` for one call."""
    words = (f"{key}={v if isinstance(v, str) else int(v)}" for key, v in fields.items())
    return f"[[{' '.join(words)}]]" if fields else ""


class ApiError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True)
class Stream:
    chunks: list[str] | list[bytes]
    content_type: str = "text/event-stream"


@dataclass
class Request:
    """A received request, with the account state that its handler may change."""

    number: int
    path: str
    headers: dict[str, str]
    body: dict[str, Any]
    behavior: Behavior
    invoice: Invoice
    stored_tokens: dict[str, int]
    """Size of each stored response, item and conversation, by ID."""
    traffic: Traffic
    call: Call
    service: str = ""
    status: int = 200

    def input_tokens(self, *keys: str) -> int:
        return count_tokens([self.body.get(key) for key in keys])

    def stored(self, identifier: str) -> int:
        if identifier not in self.stored_tokens:
            raise ApiError(404, f"Item with id '{identifier}' not found.")
        return self.stored_tokens[identifier]

    def generate(
        self,
        model: str,
        input_tokens: int,
        maximum: int | None,
        *,
        minimum: int = 1,
        tier: str = "default",
    ) -> tuple[Usage, bool]:
        """Validates the limits; returns the answer's usage and whether it was truncated."""
        listed = MODELS.get(canonical_name(model))
        if listed is None:
            raise ApiError(404, f"The model `{model}` does not exist.")
        if self.behavior.ignore_tier:
            tier = "default"
        self.call.tier = tier
        if tier not in listed.tiers:
            raise ApiError(400, f"Service tier {tier} is not available for {model}.")
        if maximum is not None and (type(maximum) is not int or maximum < minimum):
            raise ApiError(400, f"Invalid maximum: expected an integer >= {minimum}: {maximum}.")
        if maximum is not None and maximum > listed.output_max:
            raise ApiError(400, _too_large(model, maximum, listed.output_max))
        if limit := self.behavior.tokens_per_minute:
            unused = Limiter("openai", tokens=limit, headers=False)
            verdict = unused.admit(self.call.time_s, input_tokens=input_tokens, output_max=maximum)
            if verdict.status != 200:
                raise RefusedError(verdict)
        self.traffic.admit(self.call, self.service, self.body, input_tokens, maximum)
        if maximum is None or self.behavior.ignore_maximum:
            maximum = listed.output_max
        cached = min(self.behavior.cached_tokens or self.call.cached_tokens, input_tokens)
        output = min(self.behavior.output_tokens, maximum)
        usage = Usage(model, input_tokens - cached, output, cached, tier=tier)
        if self.traffic.marked_cache and "claude" in model:
            plain, read, written = self.traffic.marked_cache.use(model, self.body)
            usage = Usage(model, plain, output, read, written, tier=tier)
        return usage, output < self.behavior.output_tokens

    def search(self, usage: Usage, maximum: int | None) -> tuple[Usage, int]:
        """Adds web searches at a cent each. After each one, the model reads everything again."""
        count = min(self.behavior.searches, maximum or self.behavior.searches)
        read = sum(
            usage.prompt_tokens + n * self.behavior.result_tokens for n in range(1, count + 1)
        )
        fees = count * 10_000
        return replace(usage, input_tokens=usage.input_tokens + read, fees_microusd=fees), count

    def hosted_tool(self, prefix: str) -> dict | None:
        tools = self.body.get("tools") or []
        return next((tool for tool in tools if (tool.get("type") or "").startswith(prefix)), None)

    def bill(self, *passes: Usage, truncated: bool = False, reported: bool = True) -> None:
        reported = reported and not (self.behavior.omit_usage or self.behavior.disconnect)
        self.invoice.lines.append(InvoiceLine(self.path, passes, reported, truncated))
        self.call.output_tokens = self.invoice.lines[-1].output_tokens

    def tool_call(self, functions: list[dict], result_marker: str) -> tuple[str, dict] | None:
        """Returns a call of the first function, unless the request has enough tool results."""
        named = [function for function in functions if "name" in function]
        named = [function for function in named if "web_search_" not in str(function.get("type"))]
        wanted = self.behavior.tool_calls
        if not named or len(re.findall(result_marker, json.dumps(self.body))) >= wanted:
            return None
        schemas = (v for key, v in named[0].items() if re.match("parameters|input_schema", key))
        return named[0]["name"], _example({"type": "object", **(next(schemas, None) or {})})


def count_tokens(value: object) -> int:
    """Counts a token for every four bytes of each string in a JSON value."""
    if isinstance(value, str):
        return -(-len(value.encode()) // BYTES_PER_TOKEN)
    if isinstance(value, dict):
        return count_tokens(list(value.values()))
    if isinstance(value, list):
        return sum(map(count_tokens, value))
    return int(value is not None)


def build(sdk_type: Any, /, **fields: object) -> dict[str, Any]:
    """Validates fields against an SDK type and returns their wire form."""
    return sdk_type.model_validate(fields).to_dict(mode="json")


def data_event(value: object) -> str:
    return f"data: {json.dumps(value)}\n\n"


def named_events(events: list[dict]) -> Stream:
    return Stream([f"event: {event['type']}\n{data_event(event)}" for event in events])


def _example(schema: dict) -> Any:
    kind = str(schema.get("type")).lower()
    if "enum" in schema:
        return schema["enum"][0]
    if kind == "object":
        return {name: _example(part) for name, part in schema.get("properties", {}).items()}
    return {"integer": 2, "number": 2, "boolean": True, "array": []}.get(kind, "two")


def _too_large(model: str, maximum: int, limit: int) -> str:
    if model.startswith("claude"):
        return (
            f"max_tokens: {maximum} > {limit}, which is the maximum allowed number of output "
            f"tokens for {model}"
        )
    if model.startswith("gemini"):
        return (
            f"Unable to submit request because it has a maxOutputTokens value of {maximum} but "
            f"the supported range is from 1 (inclusive) to {limit + 1} (exclusive)."
        )
    return (
        f"max_tokens is too large: {maximum}. This model supports at most {limit} completion "
        f"tokens, whereas you provided {maximum}."
    )
