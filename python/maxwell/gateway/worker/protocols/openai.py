"""Gateway adapters for OpenAI-compatible completions, responses, searches and embeddings."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX
from maxwell.gateway.worker.parsing.json_values import (
    as_count,
    as_list,
    as_object,
    as_objects,
    as_text,
    texts_of,
)
from maxwell.gateway.worker.parsing.model_request import (
    HIDDEN_TOKENS,
    UNBOUNDED_TOKENS,
    Attempt,
    ModelRequest,
)
from maxwell.gateway.worker.pricing.published_rates import read_usage
from maxwell.gateway.worker.pricing.web_search import USES_DEFAULT, WebSearch
from maxwell.gateway.worker.protocols.base import (
    CHOICES_MAX,
    ApiAdapter,
    CountRequest,
    StreamState,
    Usage,
    add_compaction,
    inspect_content,
    reached_maximum,
    read_integer,
)
from maxwell.gateway.worker.protocols.deferred_tools import (
    deferred_parameter_bytes,
    measure_deferred,
)
from maxwell.gateway.worker.protocols.openai_media import image_counts
from maxwell.gateway.worker.protocols.tool_definitions import (
    OPENAI_HOSTED,
    inspect_added_tools,
    inspect_other_fields,
    inspect_tools,
    split_web_search,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json

_STATUS_EVENTS: Final = frozenset(
    {"response.created", "response.queued", "response.in_progress", "response.failed"}
)
_CHAT_LIMITS: Final = ("max_completion_tokens", "max_tokens", "n_predict")
"""Output limit parameters. llama.cpp gives `n_predict` precedence over the other two."""
_CHAT_SCHEMAS: Final = ("tools", "functions", "response_format")
_COUNT_PATH: Final = "/responses/input_tokens"
_COUNT_KEYS: Final = (
    "conversation", "input", "instructions", "model", "parallel_tool_calls", "personality",
    "previous_response_id", "reasoning", "text", "tool_choice", "tools", "truncation",
)  # fmt: skip
_ECHOED_KEYS: Final = ("instructions", "text", "tools")
_STORED_REASONING_TOKENS: Final = 32_768
"""Token count assumed for a stored reasoning item that the gateway has not seen."""
_COMPACTED_TOKENS_MAX: Final = 8_192
_EMBEDDING_REQUEST_TOKENS_MAX: Final = 300_000
"""OpenAI's limit for all inputs of one request."""
_TOOL_UNITS: Final = {"web_search_call": "web_searches", "file_search_call": "storage_searches"}
_CACHE_HIT_KEYS: Final = ("prompt_cache_hit_tokens", "num_cached_tokens")
"""DeepSeek's and Mistral's names for cached input."""
_COMPLETION_MODEL: Final = re.compile(r"gpt-3\.?5-turbo-instruct|davinci|babbage")
_COMPLETION_TOKENS_DEFAULT: Final = 16
"""The default maximum of those models. Other servers may have none."""
_IMAGE_MODEL_DEFAULT: Final = "gpt-image-2.6-sunburst"
_PLAIN_GROK: Final = re.compile(r"non-reasoning|grok-(?:2|3(?!-mini))")
_SEARCH_MODEL: Final = re.compile(r"^gpt-.*-search-(?:preview|api)")
"""Matches the chat models that search once before every response."""


class Chat(ApiAdapter):
    """Adapter for OpenAI's `POST /chat/completions`."""

    has_limit = True
    has_tiers = True
    history_key = "messages"

    def inspect(self, request: ModelRequest) -> None:
        body = request.body
        _inspect_generation(request, body.get("messages"), body.get("tools"))
        if _SEARCH_MODEL.search(request.model):
            is_preview = "preview" in request.model
            request.search = WebSearch(1, is_preview=is_preview, bills_results=not is_preview)
        elif body.get("web_search_options") is not None:
            request.unbounded = "web_search_options"
        request.chat_keys = tuple(filter(body.get, _CHAT_LIMITS))
        # Local servers take -1 for "no limit".
        requested = [read_integer(body, key) for key in _CHAT_LIMITS if body.get(key) != -1]
        request.output_tokens = max(filter(None, requested), default=None)
        request.choices = read_integer(body, "n", maximum=CHOICES_MAX) or 1
        request.hides_usage = _lacks_stream_usage(body)

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        """Returns the request's own names. Without `max_tokens`, `chat_keys` take its place."""
        keys = request.chat_keys
        if "max_tokens" not in keys:
            keys = (*chat_keys, "n_predict") if "n_predict" in keys else chat_keys
        return [(key,) for key in keys]

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Builds a Responses API token-count request, since chat has no count endpoint."""
        if "input_audio_mtok" in request.input_kinds:
            return None
        items: list[Json] = []
        for message in as_objects(request.body.get("messages")):
            parts = [_response_part(part) for part in as_list(message.get("content"))]
            if rest := {k: v for k, v in message.items() if k not in {"role", "content"}}:
                parts.append(_json_part(rest))
            if None in parts:
                return None
            items.append({"role": "user", "content": parts or ""})
        schemas = [request.body.get(key) for key in _CHAT_SCHEMAS]
        if any(schemas):
            # The padding approximates the provider's instructions for these schemas.
            items.append({"role": "user", "content": [_json_part([*schemas, "x " * 200])]})
        body = {"model": request.model, "input": items}
        return CountRequest(_COUNT_PATH, body, ("model", "messages", *_CHAT_SCHEMAS))

    def is_content(self, event: Json) -> bool:
        """Returns whether a chunk has more than a role, a filter's results or an error."""
        return any(
            choice.get("text")
            or any(value for key, value in as_object(choice.get("delta")).items() if key != "role")
            for choice in as_objects(event.get("choices"))
        )

    def read_event(self, state: StreamState, event: Json) -> None:
        state.response |= texts_of(event, "model", "service_tier")
        for choice in as_objects(event.get("choices")):
            state.finished |= bool(choice.get("finish_reason"))
            if reached_maximum(choice):
                state.response["choices"], state.hit_limit = [choice], True
        if usage := event.get("usage") or as_object(event.get("x_groq")).get("usage"):
            state.response["usage"] = usage
            if state.finished and not event.get("choices"):
                state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage, including non-standard fields of OpenAI-compatible providers."""
        usage = _read_usage(request, response, "chat", "prompt_tokens_details")
        if usage is None:
            return None
        counts, reported = usage.passes[0][1], response["usage"]
        hits = (as_count(reported.get(key)) for key in _CACHE_HIT_KEYS)
        counts["cache_read_tokens"] = counts.get("cache_read_tokens") or max(hits)
        if "grok" in request.model or "gemini" in request.model:
            # Their reasoning tokens are in the total but not in `completion_tokens`.
            output_count = as_count(reported.get("total_tokens")) - counts["input_tokens"]
            counts["output_tokens"] = max(counts.get("output_tokens", 0), output_count)
        if request.search is not None:
            counts["web_searches"] = request.choices
        choices = as_objects(response.get("choices"))
        usage.hit_limit = any(map(reached_maximum, choices))
        return usage


class Completions(Chat):
    """Adapter for OpenAI's `POST /completions`, whose responses have the usage of a chat."""

    operation = "text_completion"
    has_tiers = False
    history_key = ""

    def inspect(self, request: ModelRequest) -> None:
        """Computes a request's token bounds. Every prompt of a list gets its own completions."""
        body = request.body
        _inspect_generation(request, None, None)
        stated = {key: body[key] for key in _CHAT_LIMITS if key in body}
        # Local servers take -1 or null for "no limit".
        requested = [read_integer(stated, key, minimum=-1) for key in stated]
        if not stated and _COMPLETION_MODEL.search(request.model):
            request.output_tokens = _COMPLETION_TOKENS_DEFAULT
        elif stated and all(tokens is not None and tokens >= 0 for tokens in requested):
            request.output_tokens = max(filter(None, requested), default=0)
        prompts = as_list(body.get("prompt"))
        count = max(1, sum(type(prompt) is not int for prompt in prompts))
        returned = read_integer(body, "n", maximum=CHOICES_MAX) or 1
        generated = read_integer(body, "best_of", maximum=CHOICES_MAX) or 1
        request.choices = count * max(returned, generated)
        request.is_batch = count > 1
        request.input_tokens += (count - 1) * (len(as_text(body.get("suffix")).encode()) + 1)
        request.has_unstreamed_output = generated > returned
        _count_token_ids(request, prompts)
        request.hides_usage = _lacks_stream_usage(body)

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        if request.output_tokens and request.body.keys().isdisjoint(_CHAT_LIMITS):
            return []  # The default is below any maximum that a limit sets.
        return [(key,) for key in _CHAT_LIMITS if key == "max_tokens" or key in request.body]

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Returns None, because no endpoint counts a prompt without a chat template."""
        return None


class Responses(ApiAdapter):
    """Adapter for OpenAI's `POST /responses`."""

    has_limit = True
    has_tiers = True
    history_key = "input"
    notable_words = " ".join([ApiAdapter.notable_words, *OPENAI_HOSTED, "id", "reasoning"])

    def implied_model(self, body: Json) -> str:
        """Returns the ID of the stored prompt that selects the model, if there is one."""
        prompt_id = as_text(as_object(body.get("prompt")).get("id"))
        return prompt_id if prompt_id.startswith("pmpt_") else ""

    def inspect(self, request: ModelRequest) -> None:
        body = request.body
        search, tools = split_web_search(body.get("tools"))
        if search is not None:
            uses = read_integer(body, "max_tool_calls") or USES_DEFAULT
            # Reasoning models have the usual fee with either version of the tool.
            is_preview = "preview" in search["type"] and request.model.startswith("gpt-4")
            request.search = WebSearch(uses, is_adjustable=self.has_limit, is_preview=is_preview)
        is_stored = body.get("store") is not False or bool(body.get("conversation"))
        tools += _inspect_generation(request, body.get("input"), tools, is_stored=is_stored)
        if request.tool_search is not None:
            measure_deferred(request, tools)
            request.input_tokens -= deferred_parameter_bytes(as_objects(body.get("tools")))
        if self.has_limit and body.get("background") is True:
            request.detached = "background"
        request.echoed_bytes = len(msgspec.json.encode([body.get(key) for key in _ECHOED_KEYS]))
        for tool in tools:
            if tool.get("type") == "image_generation":
                name = as_text(tool.get("model")) or _IMAGE_MODEL_DEFAULT
                request.image_model = name[:NAME_LENGTH_MAX]
        request.output_tokens = read_integer(body, "max_output_tokens")
        conversation = body.get("conversation")
        request.conversation = as_text(as_object(conversation).get("id", conversation))
        stored = [request.conversation, as_text(body.get("previous_response_id"))]
        for item in as_objects(body.get("input")):
            kind, item_id = item.get("type"), as_text(item.get("id"))
            if kind == "item_reference" or (kind is None and "role" not in item):
                stored.append(item_id)
            elif kind == "reasoning" and not (item.get("encrypted_content") or item.get("content")):
                request.references.append((item_id, _STORED_REASONING_TOKENS))
        request.references += [(name, UNBOUNDED_TOKENS) for name in stored if name]
        if body.get("prompt"):
            request.references.append(("", UNBOUNDED_TOKENS))
        for entry in as_objects(body.get("context_management"))[:1]:
            add_compaction(request, as_count(entry.get("compact_threshold")))

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        return [("max_output_tokens",)]

    def search_fields(self, request: ModelRequest) -> list[FieldPath]:
        return [("max_tool_calls",)]

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        if request.body.get("prompt"):
            return None
        body = {key: request.body[key] for key in _COUNT_KEYS if key in request.body}
        return CountRequest(_COUNT_PATH, body, _COUNT_KEYS)

    def is_content(self, event: Json) -> bool:
        """Returns whether an event has more than the status of a response without output."""
        if "response" in event:
            return bool(as_object(event["response"]).get("output"))
        kind = as_text(event.get("type"))
        return kind.startswith("response.") and kind not in _STATUS_EVENTS

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the terminal stream event, which contains the complete response."""
        kind = event.get("type")
        if kind in (
            "response.completed",
            "response.incomplete",
            "response.failed",
            "response.done",
        ):
            state.response = as_object(event.get("response"))
            state.finished = state.complete = True
            state.failed |= state.read_error(state.response) or kind == "response.failed"

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage and the sizes of the stored response, items and conversation."""
        usage = _read_usage(request, response, "responses", "input_tokens_details")
        if usage is None:
            return None
        reason = as_object(response.get("incomplete_details")).get("reason", "max_output_tokens")
        usage.hit_limit = response.get("status") == "incomplete" and reason == "max_output_tokens"
        for item in as_objects(response.get("output")):
            # Opening a page and finding text in it are free.
            is_search = as_object(item.get("action")).get("type", "search") == "search"
            if is_search and (unit := _TOOL_UNITS.get(as_text(item.get("type")))):
                counts = usage.passes[0][1]
                counts[unit] = counts.get(unit, 0) + 1
        output_count = usage.total("output_tokens")
        usage.stored = {
            as_text(item.get("id")): output_count for item in as_objects(response.get("output"))
        }
        for name in (as_text(response.get("id")), request.conversation):
            usage.stored[name] = usage.total("input_tokens") + output_count
        _read_tool_usage(usage, as_object(response.get("tool_usage")), request.image_model)
        return usage


class Compaction(Responses):
    """Adapter for OpenAI's `POST /responses/compact`, which accepts no output token limit."""

    has_limit = False
    has_tiers = False

    def inspect(self, request: ModelRequest) -> None:
        """Computes token bounds, assuming that the summary is no longer than the input."""
        super().inspect(request)
        longest = UNBOUNDED_TOKENS if request.references else request.input_tokens
        request.output_floor = min(longest, _COMPACTED_TOKENS_MAX)


class CodexSearch(ApiAdapter):
    """Adapter for OpenAI's `POST /alpha/search`, which Codex requests between its model calls.

    The endpoint reports no usage, so a request costs the fee of one call of the web search tool.
    Its results are billed as input of the model call that reads them.
    """

    operation = "execute_tool"

    def inspect(self, request: ModelRequest) -> None:
        """Bounds the cost by the fee. `max_output_tokens` only limits the size of the results."""
        request.input_tokens = 0
        request.search = WebSearch(1, bills_results=False)

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        if not response or response.get("error"):
            return None
        return Usage([("", {"input_tokens": 0, "output_tokens": 0, "web_searches": 1})])


class Embeddings(ApiAdapter):
    """Adapter for OpenAI's `POST /embeddings`."""

    operation = "embeddings"

    def inspect(self, request: ModelRequest) -> None:
        if request.body.get("stream"):
            raise Refusal("request", "embeddings cannot be streamed")
        request.is_batch = True
        request.input_tokens -= HIDDEN_TOKENS
        _count_token_ids(request, as_list(request.body.get("input")))
        if request.model.startswith(("text-embedding-3", "text-embedding-ada")):
            request.input_tokens = min(request.input_tokens, _EMBEDDING_REQUEST_TOKENS_MAX)

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        return _read_usage(request, response, "embeddings", "prompt_tokens_details")


def _count_token_ids(request: ModelRequest, inputs: list[object]) -> None:
    """Counts arrays of token IDs exactly, instead of by the length of their text."""
    for tokens in (inputs, *map(as_list, inputs)):
        if set(map(type, tokens)) == {int}:
            request.input_tokens -= len(msgspec.json.encode(tokens)) - len(tokens)


def _lacks_stream_usage(body: Json) -> bool:
    options = as_object(body.get("stream_options"))
    return body.get("stream") is True and options.get("include_usage") is not True


def _inspect_generation(
    request: ModelRequest, content: object, tools: object, *, is_stored: bool = False
) -> list[Json]:
    """Reads what OpenAI's endpoints share, and returns the tools that `content` adds."""
    body = request.body
    _inspect_hosted_features(request)
    if "extra_body" in body:
        _inspect_gemini_options(request, as_object(as_object(body["extra_body"]).get("google")))
    inspect_other_fields(request, body)
    inspect_tools(request, tools)
    if added := inspect_content(request, content):
        inspect_added_tools(request, added, is_stored=is_stored)
    request.asks_to_store = body.get("store") is True
    if as_text(body.get("service_tier")) in {"", "auto"}:
        request.open_setting = "service_tier"
    else:
        request.context = texts_of(body, "service_tier")
    request.input_kinds += ("implicit_cache_write_mtok",)
    for medium in ("audio", "image"):
        if medium in request.model or medium in as_list(body.get("modalities")):
            request.input_kinds += (f"input_{medium}_mtok",)
            request.output_kinds += (f"output_{medium}_mtok",)
    effort = body.get("reasoning_effort") or as_object(body.get("reasoning")).get("effort")
    budget = body.get("thinking") or as_object(body.get("reasoning")).get("max_tokens")
    request.is_reasoning_off = effort == "none" and not budget
    request.has_unstreamed_output = bool(body.get("prediction"))  # Rejected tokens are billed.
    if as_object(body.get("reasoning")).get("mode") == "pro":
        request.uncapped = "pro mode"
    elif "grok" in (name := request.model.lower()) and (
        tools or not (request.is_reasoning_off or _PLAIN_GROK.search(name))
    ):
        request.uncapped = "Grok's reasoning and tool calls"
    # OpenRouter and LiteLLM extensions.
    request.thinking_tokens = max(
        as_count(as_object(body.get("reasoning")).get("max_tokens")),
        as_count(as_object(body.get("thinking")).get("budget_tokens")),
    )
    fallbacks = map(as_text, as_list(body.get("models")))
    request.attempts += [Attempt(model) for model in fallbacks if model != request.model]
    return added


def _inspect_hosted_features(request: ModelRequest) -> None:
    """Notes the settings, other than tools, that make the provider do work without a bound."""
    body = request.body
    if body.get("background") is True:
        request.unbounded = "a background response"
    if "multi_agent" in body and as_object(body["multi_agent"]).get("enabled"):
        request.unbounded = "multi_agent"
    if body.get("agent") or body.get("agent_reference"):
        request.unbounded = "a stored agent"
    if body.get("mcp_servers"):
        request.unbounded = "mcp_servers"
    if request.model.endswith(":online") or ("plugins" in body and _has_web_plugin(body)):
        request.unbounded = "web search"


def _has_web_plugin(body: Json) -> bool:
    plugins = as_objects(body["plugins"])
    return any(plugin.get("id") == "web" and plugin.get("enabled", True) for plugin in plugins)


def _inspect_gemini_options(request: ModelRequest, options: Json) -> None:
    if options.get("tools"):
        request.unbounded = "extra_body.google.tools"
    if cache := as_text(options.get("cached_content")):
        request.references.append((cache, UNBOUNDED_TOKENS))


def _read_usage(
    request: ModelRequest, response: Json, flavor: str, details_key: str
) -> Usage | None:
    counts = read_usage("openai", flavor, response)
    if counts is None:
        return None
    reported = response["usage"]
    if by_ttl := as_object(as_object(reported.get(details_key)).get("cache_write_tokens_details")):
        counts["cache_write_12h_tokens"] = as_count(by_ttl.get("ttl_12h_tokens"))
    elif "cache_write_12h_mtok" in request.input_kinds:
        counts["cache_write_12h_tokens"] = counts.get("cache_write_tokens", 0)
    return Usage([("", counts)], as_text(response.get("model")), texts_of(response, "service_tier"))


def _read_tool_usage(usage: Usage, reported: Json, image_model: str) -> None:
    """Adds the billable searches and the image tokens in a response's `tool_usage`."""
    if "num_requests" in (search := as_object(reported.get("web_search"))):
        usage.passes[0][1]["web_searches"] = as_count(search["num_requests"])
    counts = image_counts({"usage": reported.get("image_gen")})
    if counts is not None and any(counts.values()):
        usage.tool_models.append(image_model or _IMAGE_MODEL_DEFAULT)
        usage.passes.append((usage.tool_models[-1], counts))


def _response_part(part: object) -> Json | None:
    """Converts a chat content part to the Responses API format; None if it has no equivalent."""
    block = {"type": "text", "text": part} if isinstance(part, str) else as_object(part)
    match block.get("type"):
        case "text" | "refusal" as kind:
            return {"type": "input_text", "text": block.get(kind)}
        case "image_url":
            image = as_object(block.get("image_url"))
            detail = image.get("detail", "auto")
            return {"type": "input_image", "image_url": image.get("url"), "detail": detail}
        case "file":
            return as_object(block.get("file")) | {"type": "input_file"}
        case _:
            return None


def _json_part(value: object) -> Json:
    return {"type": "input_text", "text": msgspec.json.encode(value).decode()}
