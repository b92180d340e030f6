"""Gateway adapter for Anthropic's Messages API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import (
    as_count,
    as_list,
    as_object,
    as_objects,
    as_text,
    texts_of,
)
from maxwell.gateway.worker.parsing.model_request import UNBOUNDED_TOKENS, Attempt, ModelRequest
from maxwell.gateway.worker.pricing.published_rates import read_usage
from maxwell.gateway.worker.pricing.web_search import USES_DEFAULT, WebSearch
from maxwell.gateway.worker.protocols.base import (
    ApiAdapter,
    CountRequest,
    StreamState,
    Usage,
    add_compaction,
    inspect_content,
    read_integer,
)
from maxwell.gateway.worker.protocols.deferred_tools import measure_deferred, unreferenced_bytes
from maxwell.gateway.worker.protocols.tool_definitions import (
    ANTHROPIC_HOSTED,
    TOOL_SEARCH_TOKENS,
    inspect_added_tools,
    inspect_other_fields,
    inspect_tools,
    is_anthropic_tool_search,
    is_web_search,
    split_web_search,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json

_COUNT_KEYS: Final = (
    "messages", "model", "output_config", "output_format", "resumption", "system", "thinking",
    "tool_choice", "tools",
)  # fmt: skip
_SETTINGS: Final = ("speed", "inference_geo")
_COMPACTION_TRIGGER_TOKENS: Final = 150_000
_RESUMED_TOKENS: Final = 128_000
"""The longest reply. Until it is counted, even a short resumption token may stand for as much."""
_FREE_REFUSALS: Final = (None, "cyber", "cryptanalysis", "general_harms")
"""Categories in which Anthropic does not bill an attempt that was declined before any output."""


class Messages(ApiAdapter):
    """Adapter for Anthropic's `POST /v1/messages`."""

    has_limit = requires_limit = True
    history_key = "messages"
    notable_words = " ".join([ApiAdapter.notable_words, *ANTHROPIC_HOSTED])
    counts_references = False

    def inspect(self, request: ModelRequest) -> None:
        body = request.body
        request.is_stored = bool(body.get("thread"))
        added = inspect_content(request, body.get("messages"))
        added += inspect_content(request, body.get("system"))
        _inspect_all_tools(request, added)
        # A maximum of 0 only warms the prompt cache.
        request.output_tokens = read_integer(body, "max_tokens", minimum=0)
        request.context = texts_of(body, *_SETTINGS)
        if "inference_geo" not in request.context:
            request.open_setting = "inference_geo"
        thread = as_object(body.get("thread"))
        if thread and thread.get("type") != "create":
            request.references.append(
                (as_text(thread.get("previous_message_id")), UNBOUNDED_TOKENS)
            )
        if token := as_text(as_object(body.get("resumption")).get("token")):
            request.input_tokens += max(0, _RESUMED_TOKENS - len(token))
        for edit in as_objects(as_object(body.get("context_management")).get("edits")):
            if as_text(edit.get("type")).startswith("compact"):
                trigger = as_count(as_object(edit.get("trigger")).get("value"))
                add_compaction(request, trigger or _COMPACTION_TRIGGER_TOKENS)
        fallbacks = as_objects(body.get("fallbacks"))
        for fallback in fallbacks:
            model, speed = as_text(fallback.get("model")), as_text(fallback.get("speed"))
            request.attempts.append(
                Attempt(model, read_integer(fallback, "max_tokens"), speed=speed)
            )
        if body.get("fallbacks") == "default":
            request.attempts.append(Attempt(None))
        request.is_reasoning_off = as_object(body.get("thinking")).get("type") in (None, "disabled")
        request.thinking_tokens = max(
            as_count(as_object(attempt.get("thinking")).get("budget_tokens"))
            for attempt in (body, *fallbacks)
        )

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        fields: list[FieldPath] = [("max_tokens",)]
        for index, fallback in enumerate(as_list(request.body.get("fallbacks"))):
            if as_object(fallback).get("max_tokens"):
                fields.append(("fallbacks", index, "max_tokens"))
        return fields

    def search_fields(self, request: ModelRequest) -> list[FieldPath]:
        tools = enumerate(map(as_object, as_list(request.body.get("tools"))))
        return [("tools", index, "max_uses") for index, tool in tools if is_web_search(tool)][:1]

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Builds a token-count request for the new turn only; that endpoint rejects threads."""
        body = {key: request.body[key] for key in _COUNT_KEYS if key in request.body}
        if request.tool_search is not None:
            body["tools"] = [_countable(tool) for tool in as_objects(body.get("tools"))]
        return CountRequest("/messages/count_tokens", body, _COUNT_KEYS)

    def is_content(self, event: Json) -> bool:
        return as_text(event.get("type")).startswith("content_block")

    def read_event(self, state: StreamState, event: Json) -> None:
        """Merges a stream event into `state`. Usage is cumulative and omits unchanged fields."""
        response = state.response
        match event.get("type"):
            case "message_start":
                response |= as_object(event.get("message")) | {"content": []}
            case "content_block_start":
                block = as_object(event.get("content_block"))
                if block.get("type") == "fallback":
                    response["content"] = [*as_objects(response.get("content")), block]
                    response |= texts_of(as_object(block.get("to")), "model")
            case "content_block_delta":
                delta = as_object(event.get("delta"))
                state.unreported_bytes += sum(
                    len(str(delta[k]).encode()) for k in delta if k != "type"
                )
            case "message_delta":
                usage = {k: v for k, v in as_object(event.get("usage")).items() if v is not None}
                response |= as_object(event.get("delta"))
                response["usage"] = as_object(response.get("usage")) | usage
                state.finished |= bool(usage)
            case "message_stop" | "error":
                state.complete = True
            case _:
                pass

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage from a Messages response.

        One request can run a model several times: to summarize a long context (compaction), or to
        retry with a fallback model after a refusal. The token counts directly under `usage` leave
        out the summaries and the refused runs. `usage.iterations` has an entry for each run, so
        it is used if present.
        """
        top = _counts(request, as_object(response.get("usage")))
        if top is None:
            return None
        reported = response["usage"]
        usage = Usage([], as_text(response.get("model")), texts_of(reported, *_SETTINGS))
        usage.hit_limit = response.get("stop_reason") == "max_tokens"
        if request.is_stored:
            size = top["input_tokens"] + top.get("output_tokens", 0)
            usage.stored[as_text(response.get("id"))] = size
        iterations = as_objects(reported.get("iterations"))
        if not any(entry.get("type") in ("message", "fallback_message") for entry in iterations):
            iterations.append(reported)
        refusals = {
            as_text(as_object(block.get("from")).get("model")): block.get("trigger")
            for block in as_objects(response.get("content"))
            if block.get("type") == "fallback"
        }
        for entry in iterations:
            counts = top if entry is reported else _counts(request, entry)
            if counts is None:
                return None
            is_last = entry is iterations[-1]
            model = as_text(entry.get("model")) or ("" if is_last else request.model)
            if entry.get("type") == "fallback_message":
                usage.model = model or usage.model
            elif entry.get("type") == "advisor_message" and entry.get("model"):
                usage.tool_models.append(model)
            refusal = refusals.get(model)
            if is_last and response.get("stop_reason") == "refusal":
                refusal = response.get("stop_details")
            is_free = as_object(refusal).get("category", "unreported") in _FREE_REFUSALS
            if counts.get("output_tokens") or not is_free:
                usage.passes.append((model, counts))
        # Searches are reported for the whole request.
        missing = top.get("web_searches", 0) - usage.total("web_searches")
        if usage.passes and missing > 0:
            last = usage.passes[-1][1]
            last["web_searches"] = last.get("web_searches", 0) + missing
        return usage


def _inspect_all_tools(request: ModelRequest, added: list[Json]) -> None:
    """Bounds the request's tools, and those that its messages have `added`."""
    body = request.body
    if body.get("mcp_servers"):
        request.unbounded = "mcp_servers"
    inspect_other_fields(request, body)
    search, tools = split_web_search(body.get("tools"))
    inspect_tools(request, tools)
    if added_searches := list(filter(is_web_search, added)):
        _inspect_added_searches(request, added_searches + as_objects(search))
    elif search is not None:
        stated = read_integer(search, "max_uses")
        request.search = WebSearch(
            stated or USES_DEFAULT,
            is_adjustable=True,
            renews_output=True,
            is_in_prompt=True,
            is_stated=stated is not None,
        )
    others = [tool for tool in added if not is_web_search(tool)]
    inspect_added_tools(request, others, is_stored=request.is_stored)
    if request.tool_search is not None:
        measure_deferred(request, tools + others)
        request.input_tokens -= unreferenced_bytes(tools, body.get("messages"))


def _inspect_added_searches(request: ModelRequest, definitions: list[Json]) -> None:
    """Bounds a web search that a message defines. The gateway changes no tool in a message.

    Every version of the tool has the same name, so only one of its `definitions` is in effect.
    """
    maxima = [read_integer(tool, "max_uses") or 0 for tool in definitions]
    request.search = WebSearch(max(maxima) or USES_DEFAULT, renews_output=True)
    if request.is_stored:
        request.unbounded = "web search in a stored message"
    elif not all(maxima):
        request.unbounded = "web search without `max_uses` in a message"


def _countable(tool: Json) -> Json:
    """Replaces tool search, which the token count rejects, with an ordinary tool of its size."""
    if not is_anthropic_tool_search(tool):
        return tool
    padding = "x " * TOOL_SEARCH_TOKENS
    return {"name": tool.get("name"), "description": padding, "input_schema": {"type": "object"}}


def _counts(request: ModelRequest, reported: Json) -> dict[str, int] | None:
    counts = read_usage("anthropic", "default", {"usage": reported})
    asks_for_long_writes = "cache_write_1h_mtok" in request.input_kinds
    # Without a breakdown by lifetime, every write is billed as the dearer kind.
    if counts and asks_for_long_writes and not reported.get("cache_creation"):
        counts["cache_write_1h_tokens"] = counts.get("cache_write_tokens", 0)
    return counts
