"""Gateway adapter for Gemini's Interactions API, which stores conversations by default."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.gateway.worker.parsing.json_values import (
    as_count,
    as_list,
    as_object,
    as_objects,
    as_text,
)
from maxwell.gateway.worker.parsing.model_request import UNBOUNDED_TOKENS
from maxwell.gateway.worker.pricing.web_search import WebSearch
from maxwell.gateway.worker.protocols.base import (
    ApiAdapter,
    CountRequest,
    StreamState,
    Usage,
    read_integer,
)
from maxwell.gateway.worker.protocols.gemini_shared import (
    COMPUTER_USE_TOKENS,
    add_media,
    add_output_media,
    camel,
    check_processing,
    check_spellings,
    has_one_search_fee,
    read_counts,
    spelling,
    tier_context,
)
from maxwell.gateway.worker.protocols.tool_definitions import (
    GEMINI_HOSTED,
    inspect_other_fields,
    tools_in_block,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

MEDIA_TYPES: Final = ("audio", "document", "image", "video")
_COUNTED_MEDIA_FIELDS: Final = frozenset({"data", "mime_type", "type", "uri"})
"""Any other field, such as a resolution, may change the tokens of a file."""
_PROMPT_FIELDS: Final = ("systemInstruction", "tools", "responseFormat")
_ACCOUNTED_FIELDS: Final = ("model", "input", "continuationToken", *_PROMPT_FIELDS)
_MODEL_NAME: Final = re.compile(r"(?:models/)?(\w[\w.-]*)", re.ASCII)
_LAST_EVENTS: Final = ("interaction.completed", "interaction.complete")
"""Revisions of the API before May 2026 use the second name."""
_UNFINISHED: Final = ("", "in_progress", "queued")
_TOTALS: Final = {
    "total_input_tokens": "promptTokenCount",
    "total_cached_tokens": "cachedContentTokenCount",
    "total_output_tokens": "candidatesTokenCount",
    "total_thought_tokens": "thoughtsTokenCount",
    "total_tool_use_tokens": "toolUsePromptTokenCount",
}
_BY_MODALITY: Final = {
    "input_tokens_by_modality": "promptTokensDetails",
    "cached_tokens_by_modality": "cacheTokensDetails",
    "output_tokens_by_modality": "candidatesTokensDetails",
    "tool_use_tokens_by_modality": "toolUsePromptTokensDetails",
}
"""Both tables give the name that `generateContent` has for the same count."""
_QUERIES: Final = "search_query_count"
"""Where a stream's state keeps the number of searches."""


class Interactions(ApiAdapter):
    """Adapter for Gemini's `POST /interactions`."""

    operation = "generate_content"
    has_limit = True
    has_tiers = True
    history_key = "input"
    notable_words = " ".join([ApiAdapter.notable_words, *GEMINI_HOSTED, *MEDIA_TYPES])
    counts_references = False

    def implied_model(self, body: Json) -> str:
        return as_text(body.get("agent"))

    def inspect(self, request: ModelRequest) -> None:
        """Computes a request's token bounds. `max_output_tokens` includes thinking tokens."""
        body = camel(request.body)
        check_spellings(request, body.get("generationConfig"))
        if "agent" in body or "agentConfig" in body:
            request.detached, request.unbounded = "agent", "an agent"
        elif body.get("background"):
            request.detached, request.unbounded = "background", "a background response"
        elif "environment" in body:
            request.unbounded = "a remote environment"
        inspect_other_fields(request, request.body)
        for tool in as_objects(body.get("tools")):
            _inspect_tool(request, tool)
        for tool in inspect_input(request, body.get("input")):
            _inspect_tool(request, tool, is_stored=body.get("store") is not False)
        previous = as_text(body.get("previousInteractionId"))
        stored = filter(None, (previous, as_text(body.get("cachedContent"))))
        request.references += [(name, UNBOUNDED_TOKENS) for name in stored]
        request.continuation = as_text(body.get("continuationToken"))
        request.has_stored_output = bool(previous) and not body.get("input")
        request.asks_to_store = body.get("store") is True
        request.output_tokens = read_integer(camel(body.get("generationConfig")), "maxOutputTokens")
        request.context = tier_context(body.get("serviceTier"))
        formats = [one.get("type") for one in as_objects(body.get("responseFormat"))]
        add_output_media(request, [*formats, *as_list(body.get("responseModalities"))])

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        config = spelling(request.body, "generation_config")
        return [(config, spelling(as_object(request.body.get(config)), "max_output_tokens"))]

    def tier_field(self, request: ModelRequest) -> FieldPath:
        return (spelling(request.body, "service_tier"),)

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Builds a `countTokens` request for the new input, since this API has no such endpoint."""
        model = _MODEL_NAME.fullmatch(request.model)
        body = camel(request.body)
        parts = _countable_parts([body.get("input"), *map(body.get, _PROMPT_FIELDS)])
        has_hidden_input = any(
            tool.get("type") != "function" for tool in as_objects(body.get("tools"))
        )
        if model is None or parts is None or has_hidden_input:
            return None
        counted = {"contents": [{"role": "user", "parts": parts}]}
        fields = [spelling(request.body, name) for name in _ACCOUNTED_FIELDS]
        return CountRequest(f"/models/{model[1]}:countTokens", counted, fields)

    def is_content(self, event: Json) -> bool:
        return as_text(event.get("event_type")).startswith(("step.", "content."))

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the searches, and the event that ends the interaction and has its usage."""
        kind, response = event.get("event_type"), state.response
        if kind == "interaction.created":
            response |= as_object(event.get("interaction"))
        elif kind in _LAST_EVENTS:
            response |= as_object(event.get("interaction"))
            state.finished = state.complete = True
        elif kind == "interaction.status_update":
            if as_text(event.get("status")) not in _UNFINISHED:
                response |= {key: event[key] for key in ("status", "usage") if key in event}
                state.finished |= "usage" in event
        elif queries := _count_queries([event.get("step"), event.get("delta")]):
            response[_QUERIES] = as_count(response.get(_QUERIES)) + queries
        if state.finished and response.get("status") == "failed":
            state.read_error(response)
            state.failed = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        reported = as_object(response.get("usage"))
        counts = read_interaction_counts(reported)
        if counts is None:
            return None
        if queries := _billed_queries(reported, response):
            counts["web_searches"] = 1 if has_one_search_fee(request) else queries
        context = tier_context(response.get("service_tier"))
        usage = Usage([("", counts)], as_text(response.get("model")), context)
        usage.hit_limit = response.get("status") == "incomplete"
        usage.is_malformed = "malformed" in str(response.get("errors")).lower()
        size = counts["input_tokens"] + counts.get("output_tokens", 0)
        usage.stored[as_text(response.get("id"))] = size
        return usage


def inspect_input(request: ModelRequest, steps: object) -> list[Json]:
    """Adjusts the input bound for the media in steps or content, and returns their tools."""
    tools: list[Json] = []
    for block in _blocks(steps):
        kind = as_text(block.get("type"))
        tools += tools_in_block(request, block, kind)
        if kind in MEDIA_TYPES:
            check_processing(request, block.get("processing"))
            add_media(request, block.get("data"), UNBOUNDED_TOKENS, is_image=kind == "image")
    return tools


def result_blocks(result: object) -> list[Json]:
    """Returns the content blocks in a tool's result.

    An object is the program's own JSON, except that earlier SDKs put images in its `items`.
    """
    if isinstance(result, list):
        return as_objects(cast("list[object]", result))
    items = as_objects(as_object(result).get("items"))
    return [item for item in items if item.get("type") == "image"]


def read_interaction_counts(reported: Json) -> dict[str, int] | None:
    """Extracts the token counts from a `usage`, with thinking as a part of the output."""
    metadata: Json = {name: reported[key] for key, name in _TOTALS.items() if key in reported}
    for key, name in _BY_MODALITY.items():
        metadata[name] = [
            {"modality": as_text(one.get("modality")).upper(), "tokenCount": one.get("tokens")}
            for one in as_objects(reported.get(key))
        ]
    return read_counts(metadata)


def _inspect_tool(request: ModelRequest, tool: Json, *, is_stored: bool = False) -> None:
    """Bounds a tool. If it `is_stored` in a step, later requests have it without defining it."""
    kind = str(tool.get("type"))
    if kind == "computer_use":
        request.input_tokens += COMPUTER_USE_TOKENS
    elif kind == "google_search" and has_one_search_fee(request) and not is_stored:
        request.search = WebSearch(1)
    elif kind != "function" and (kind, tool.get("execution")) != ("tool_search", "client"):
        request.unbounded = f"the tool {kind[:80]!r}"


def _blocks(steps: object) -> Iterator[Json]:
    """Yields steps and their content blocks."""
    pending = as_objects(steps)
    while pending:
        block = pending.pop()
        yield block
        pending += as_objects(block.get("content")) + as_objects(block.get("summary"))
        if "result" in block:
            pending += result_blocks(block["result"])


def _countable_parts(prompt: list[object]) -> list[Json] | None:
    """Converts input and settings to parts that have at least as many tokens, if that is certain.

    Args:
        prompt: the input, and then the settings. Everything but files is counted as JSON text.
    """
    parts: list[Json] = []
    copy: list[object] = msgspec.json.decode(msgspec.json.encode(prompt))
    for block in _blocks(copy[0]):
        if block.get("type") not in MEDIA_TYPES:
            continue
        if not _COUNTED_MEDIA_FIELDS.issuperset(block):
            return None
        mime_type = block.get("mime_type")
        if "data" in block:
            parts.append({"inlineData": {"mimeType": mime_type, "data": block.pop("data")}})
        else:
            parts.append({"fileData": {"mimeType": mime_type, "fileUri": block.get("uri")}})
    return [*parts, {"text": msgspec.json.encode(copy).decode()}]


def _billed_queries(reported: Json, response: Json) -> int:
    """Returns the searches that the usage states, or else those in the steps."""
    for entry in as_objects(reported.get("grounding_tool_count")):
        if entry.get("type") == "google_search":
            return as_count(entry.get("count"))
    steps = as_list(response.get("steps") or response.get("outputs"))
    return max(_count_queries(steps), as_count(response.get(_QUERIES)))


def _count_queries(steps: list[object]) -> int:
    calls = (step for step in as_objects(steps) if step.get("type") == "google_search_call")
    return sum(len(as_list(as_object(call.get("arguments")).get("queries"))) for call in calls)
