"""Gateway adapters for Amazon Bedrock's runtime API."""

from __future__ import annotations

import base64
import re
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_count, as_object, as_objects, as_text
from maxwell.gateway.worker.parsing.model_request import (
    HIDDEN_TOKENS,
    UNBOUNDED_TOKENS,
    ModelRequest,
)
from maxwell.gateway.worker.pricing.surcharges import is_standard
from maxwell.gateway.worker.protocols.anthropic import Messages
from maxwell.gateway.worker.protocols.base import (
    ApiAdapter,
    CountRequest,
    StreamState,
    Usage,
    add_image,
    read_integer,
)
from maxwell.gateway.worker.protocols.bedrock_text import METRICS, PlainText, read_counts
from maxwell.gateway.worker.protocols.deferred_tools import measure_deferred
from maxwell.gateway.worker.protocols.tool_definitions import inspect_other_fields, inspect_tools

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json

_PUBLIC_ARN: Final = re.compile(r"arn:[^/]+:(?:foundation-model|inference-profile)/")
_GEOGRAPHY: Final = re.compile(r"^(?:[a-z]{2}|apac|global|us-gov)\.(?=[\w-]+\.)")
_NOVA_TEXT: Final = re.compile(r"amazon\.nova-(?:\d-)?(?:micro|lite|pro|premier)")
_COUNT_KEYS: Final = ("messages", "system", "toolConfig", "additionalModelRequestFields")
_TEXT_FORMATS: Final = ("csv", "html", "md", "txt")
_NOVA_LIMIT: Final = "max_new_tokens"
_OPTIMIZED: Final = "optimized"
_DISCOUNTED_TIER: Final = "flex"
_GUARDRAIL: Final = "a guardrail"
_NOTABLE_WORDS: Final = f"{Messages.notable_words} cachePoint systemTool video"
_COUNT_HEADER: Final = "x-amzn-bedrock-{}-token-count"
_EMBEDDED_MEDIA: Final = ("audio", "image", "images", "image_url", "video")
EMBEDDING_MODELS: Final = r"amazon\.titan-embed-text|amazon\.nova-[\w-]*embed|cohere\.embed"


def model_name(identifier: str) -> str:
    """Returns the model ID in an ARN. The ARN of an account's own resource is kept whole."""
    match = _PUBLIC_ARN.match(identifier)
    return identifier[match.end() :] if match else identifier


def inspect_headers(request: ModelRequest, headers: Mapping[str, str], *, is_invoke: bool) -> None:
    """Reads the priced options that `InvokeModel` has in headers, and `Converse` in its body."""
    tier = headers.get("X-Amzn-Bedrock-Service-Tier")
    # An option in the wrong place may be ignored, so it must not lower the price.
    if is_invoke and request.context.get("service_tier") == _DISCOUNTED_TIER:
        del request.context["service_tier"]
    # A header's dearer tier always counts. Another counts only if `InvokeModel` has no tier left.
    is_dearer = tier != _DISCOUNTED_TIER and not is_standard(tier or "")
    if tier and (is_dearer or (is_invoke and "service_tier" not in request.context)):
        request.context["service_tier"] = tier
    if headers.get("X-Amzn-Bedrock-PerformanceConfig-Latency") == _OPTIMIZED:
        request.context["speed"] = _OPTIMIZED
    if "X-Amzn-Bedrock-GuardrailIdentifier" in headers:
        request.unbounded = _GUARDRAIL


class Converse(ApiAdapter):
    """Adapter for `Converse` and `ConverseStream`."""

    has_limit = True
    has_tiers = True
    history_key = "messages"
    notable_words = _NOTABLE_WORDS

    def inspect(self, request: ModelRequest) -> None:
        """Computes a request's token bounds. `maxTokens` includes thinking tokens."""
        body = request.body
        extra = as_object(body.get("additionalModelRequestFields"))
        inspect_other_fields(request, extra)
        inspect_tools(request, extra.get("tools"))
        if request.tool_search is not None:
            measure_deferred(request, as_objects(extra.get("tools")))
        blocks = as_objects(as_object(body.get("toolConfig")).get("tools"))
        blocks += as_objects(body.get("system"))
        for message in as_objects(body.get("messages")):
            blocks += as_objects(message.get("content"))
        while blocks:
            block = blocks.pop()
            blocks += as_objects(as_object(block.get("toolResult")).get("content"))
            blocks += as_objects(block.get("guardContent"))
            _inspect_block(request, block)
        config = as_object(body.get("inferenceConfig"))
        request.output_tokens = read_integer(config, _limit_key(config))
        request.thinking_tokens = as_count(as_object(extra.get("thinking")).get("budget_tokens"))
        request.is_reasoning_off = not extra
        if body.get("guardrailConfig"):
            request.unbounded = _GUARDRAIL
        request.context = _tier(body)
        if as_object(body.get("performanceConfig")).get("latency") == _OPTIMIZED:
            request.context["speed"] = _OPTIMIZED

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        return [("inferenceConfig", _limit_key(as_object(request.body.get("inferenceConfig"))))]

    def tier_field(self, request: ModelRequest) -> FieldPath:
        return ("serviceTier", "type")

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        body = {key: request.body[key] for key in _COUNT_KEYS if key in request.body}
        return _count_request(request, {"converse": body}, _COUNT_KEYS)

    def is_content(self, event: Json) -> bool:
        return "messageStart" not in event and super().is_content(event)

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the stop reason and the usage, which only the last event has."""
        state.response |= as_object(event.get("messageStop"))
        if "usage" in (metadata := as_object(event.get("metadata"))):
            state.response |= {key: metadata.get(key) for key in ("usage", "serviceTier")}
            state.finished = state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage. Bedrock's `inputTokens` leaves out cache reads and writes."""
        reported = as_object(response.get("usage"))
        counts = read_counts(reported, "inputTokens", "outputTokens")
        if counts is None:
            return None
        read, written = (
            as_count(reported.get(f"{name}s") or reported.get(f"{name}Count"))
            for name in ("cacheReadInputToken", "cacheWriteInputToken")
        )
        counts["input_tokens"] += read + written
        counts |= {"cache_read_tokens": read, "cache_write_tokens": written}
        if details := as_objects(reported.get("cacheDetails")):
            long = (as_count(one.get("inputTokens")) for one in details if one.get("ttl") == "1h")
            counts["cache_write_1h_tokens"] = sum(long)
        elif "cache_write_1h_mtok" in request.input_kinds:
            counts["cache_write_1h_tokens"] = written
        reason = response.get("stopReason")
        usage = Usage([("", counts)], context=_tier(response), hit_limit=reason == "max_tokens")
        if reason == "guardrail_intervened" and usage.is_placeholder:
            usage.passes.clear()  # The model has not run.
        usage.is_malformed = reason in ("malformed_tool_use", "malformed_model_output")
        return usage


class Invoke(ApiAdapter):
    """Adapter for `InvokeModel` and its stream, whose bodies are in the model's own format.

    Anthropic's is that of the Messages API, and Nova's that of `Converse`.
    """

    has_limit = requires_limit = True
    history_key = "messages"
    notable_words = _NOTABLE_WORDS

    def __init__(self) -> None:
        self._messages = Messages()
        self._converse = Converse()
        self._plain = PlainText()

    def inspect(self, request: ModelRequest) -> None:
        if (api := self._adapter(request)) is None:
            request.unbounded = f"InvokeModel for {request.model[:80]!r}"
            return
        api.inspect(request)
        request.open_setting = ""  # The model ID determines the geography.

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        api = self._adapter(request)
        return [] if api is None else api.limit_fields(request, chat_keys)

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        body = base64.b64encode(msgspec.json.encode(request.body)).decode()
        return _count_request(request, {"invokeModel": {"body": body}}, request.body)

    def is_content(self, event: Json) -> bool:
        return (self._messages if "type" in event else self._converse).is_content(event)

    def read_event(self, state: StreamState, event: Json) -> None:
        """Merges an event into `state`. Bedrock adds its own counts to the last one."""
        (self._messages if "type" in event else self._converse).read_event(state, event)
        if METRICS in event:
            state.response[METRICS] = event[METRICS]
            state.finished = state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        reported = as_object(response.get("usage"))
        if "input_tokens" in reported:
            return self._messages.read_usage(request, response)
        if "inputTokens" in reported:
            return self._converse.read_usage(request, response)
        return self._plain.read_usage(request, response)

    def read_header_usage(self, headers: Mapping[str, str]) -> Usage | None:
        """Reads Bedrock's own counts. An embedding model, which an ARN may hide, has no output."""
        return _header_usage(headers, ("input", "output")) or _header_usage(headers, ("input",))

    def _adapter(self, request: ModelRequest) -> ApiAdapter | None:
        if self._plain.accepts(request):
            return self._plain
        if "messages" not in request.body:
            return None
        if "anthropic_version" in request.body:
            return self._messages
        return self._converse if _NOVA_TEXT.search(request.model) else None


class Embed(ApiAdapter):
    """Adapter for `InvokeModel` with the embedding models of Titan, Nova and Cohere."""

    operation = "embeddings"

    def inspect(self, request: ModelRequest) -> None:
        """Bounds text by its length. Other media have prices of their own."""
        request.is_batch = True
        request.input_tokens -= HIDDEN_TOKENS
        nova = as_object(request.body.get("singleEmbeddingParams"))
        parts = [request.body, nova]
        for item in as_objects(request.body.get("inputs")):
            parts += as_objects(item.get("content"))
        has_media = any(part.get(key) for part in parts for key in _EMBEDDED_MEDIA)
        if has_media or "source" in as_object(nova.get("text")):
            request.unbounded = "an embedding of anything but inline text"

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Reads Titan's `inputTextTokenCount`."""
        tokens = as_count(response.get("inputTextTokenCount"))
        return Usage([("", {"input_tokens": tokens})]) if tokens else None

    def read_header_usage(self, headers: Mapping[str, str]) -> Usage | None:
        return _header_usage(headers, ("input",))


def _inspect_block(request: ModelRequest, block: Json) -> None:
    if tool := as_object(block.get("systemTool")):
        request.unbounded = f"the tool {as_text(tool.get('name'))[:80]!r}"
    if "cachePoint" in block:
        is_long = as_object(block["cachePoint"]).get("ttl") == "1h"
        kinds = ["cache_write_mtok", "cache_write_1h_mtok" if is_long else "cache_write_5m_mtok"]
        request.input_kinds = tuple({*request.input_kinds, *kinds})
    if "image" in block:
        add_image(request, as_object(as_object(block["image"]).get("source")).get("bytes"))
    document = as_object(block.get("document"))
    source = as_object(document.get("source"))
    is_binary = "bytes" in source and document.get("format") not in _TEXT_FORMATS
    if is_binary or "s3Location" in source or "video" in block or "audio" in block:
        request.input_tokens += UNBOUNDED_TOKENS


def _limit_key(config: Json) -> str:
    return _NOVA_LIMIT if _NOVA_LIMIT in config else "maxTokens"


def _tier(source: Json) -> dict[str, str]:
    tier = as_text(as_object(source.get("serviceTier")).get("type"))
    return {"service_tier": tier} if tier else {}


def _count_request(request: ModelRequest, content: Json, fields: Container[str]) -> CountRequest:
    """`CountTokens` takes the ID of a foundation model, not that of an inference profile."""
    model = quote(_GEOGRAPHY.sub("", request.model), safe="")
    return CountRequest(f"/model/{model}/count-tokens", {"input": content}, fields)


def count_headers(usage: Usage | None) -> dict[str, str]:
    """Returns the headers in which Bedrock states usage. LangChain reads only those."""
    counts = usage.passes[0][1] if usage is not None and usage.passes else {}
    read, written = counts.get("cache_read_tokens", 0), counts.get("cache_write_tokens", 0)
    kinds = {
        "input": counts.get("input_tokens", 0) - read - written,
        "output": counts.get("output_tokens"),
        "cache-read-input": read,
        "cache-write-input": written,
    }
    return {_COUNT_HEADER.format(kind): str(count) for kind, count in kinds.items() if count}


def _header_usage(headers: Mapping[str, str], kinds: tuple[str, ...]) -> Usage | None:
    counts: dict[str, int] = {}
    for kind in kinds:
        text = headers.get(_COUNT_HEADER.format(kind), "")
        if not re.fullmatch(r"[0-9]{1,9}", text):
            return None
        counts[f"{kind}_tokens"] = int(text)
    return Usage([("", counts)], has_stop_reason=False)
