"""Gateway adapters for the Gemini API, which accepts camelCase and snake_case fields."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import (
    as_count,
    as_list,
    as_object,
    as_objects,
    as_text,
)
from maxwell.gateway.worker.parsing.model_request import (
    HIDDEN_TOKENS,
    UNBOUNDED_TOKENS,
    ModelRequest,
)
from maxwell.gateway.worker.pricing.published_rates import read_usage
from maxwell.gateway.worker.pricing.web_search import WebSearch
from maxwell.gateway.worker.protocols.base import (
    CHOICES_MAX,
    ApiAdapter,
    StreamState,
    Usage,
    add_image,
    read_integer,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json

_CLIENT_TOOLS: Final = {"functionDeclarations": 0, "computerUse": 10_000}
"""Client-side tool types, with a token allowance for each provider-added definition."""
_SEARCH_TOOLS: Final = ("googleSearch", "googleSearchRetrieval")
_BILLED_PER_PROMPT: Final = ("gemini-1", "gemini-2")
"""Models with one fee per grounded prompt. Later ones bill each query, and accept no maximum."""
_MEDIA_KINDS: Final = ("input_audio_mtok", "input_image_mtok", "input_video_mtok")
_EMBEDDED_FILE_TOKENS: Final = 8_192
_MALFORMED_CALL: Final = "MALFORMED_FUNCTION_CALL"
_QUERIES: Final = "webSearchQueryCount"
"""Where a stream's state keeps the number of searches."""


class Generate(ApiAdapter):
    """Adapter for Gemini's `generateContent` and `streamGenerateContent`."""

    operation = "generate_content"
    has_limit = True
    has_tiers = True
    history_key = "contents"
    notable_words = f"{ApiAdapter.notable_words} inlineData inline_data fileData file_data"

    def inspect(self, request: ModelRequest) -> None:
        """Computes a request's token bounds. `maxOutputTokens` includes thinking tokens."""
        body = _camel(request.body)
        for fields in (request.body, as_object(body.get("generationConfig"))):
            if len(set(map(_camel_name, fields))) < len(fields):
                request.unbounded = "a setting in two spellings"  # Either value may apply.
        for tool in map(_camel, as_objects(body.get("tools"))):
            for name in tool:
                if name in _CLIENT_TOOLS:
                    request.input_tokens += _CLIENT_TOOLS[name]
                elif name in _SEARCH_TOOLS and request.model.startswith(_BILLED_PER_PROMPT):
                    request.search = WebSearch(1)
                else:
                    request.unbounded = f"the tool {name[:80]!r}"
        for key in ("contents", "systemInstruction"):
            _inspect_contents(request, body.get(key), UNBOUNDED_TOKENS)
        if cache := as_text(body.get("cachedContent")):
            request.references.append((cache, UNBOUNDED_TOKENS))
        config = _camel(body.get("generationConfig"))
        request.output_tokens = read_integer(config, "maxOutputTokens")
        request.choices = read_integer(config, "candidateCount", maximum=CHOICES_MAX) or 1
        budget = _camel(config.get("thinkingConfig")).get("thinkingBudget")
        request.thinking_tokens, request.is_reasoning_off = as_count(budget), budget == 0
        request.context = _tier(body)
        modalities = [as_text(name).lower() for name in as_list(config.get("responseModalities"))]
        for medium in ("audio", "image", "video"):
            if medium in modalities or medium in request.model:
                request.output_kinds += (f"output_{medium}_mtok",)
                request.is_media = True

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        """Returns `generationConfig.maxOutputTokens`, as the request spells it."""
        config = _spelling(request.body, "generationConfig")
        return [(config, _spelling(as_object(request.body.get(config)), "maxOutputTokens"))]

    def tier_field(self, request: ModelRequest) -> FieldPath:
        """Returns `serviceTier`, as the request spells it."""
        return (_spelling(request.body, "serviceTier"),)

    def count_request(self, request: ModelRequest) -> tuple[str, Json] | None:
        """Builds a `countTokens` request that includes tools and cached content."""
        model = f"models/{request.model}"
        return f"/{model}:countTokens", {"generateContentRequest": request.body | {"model": model}}

    def is_content(self, event: Json) -> bool:
        """Returns whether a chunk has a candidate's parts, or reports thinking."""
        contents = (as_object(one.get("content")) for one in as_objects(event.get("candidates")))
        has_thought = as_object(event.get("usageMetadata")).get("thoughtsTokenCount")
        return bool(has_thought) or any(content.get("parts") for content in contents)

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records a stream chunk's finish reason and cumulative usage."""
        state.response |= {k: event[k] for k in ("usageMetadata", "modelVersion") if event.get(k)}
        if "candidatesTokenCount" in as_object(event.get("usageMetadata")):
            state.unreported_bytes = 0
        elif event.get("candidates"):
            state.unreported_bytes += len(str(event["candidates"]))
        state.finished |= "blockReason" in as_object(event.get("promptFeedback"))
        for candidate in as_objects(event.get("candidates")):
            state.finished |= bool(candidate.get("finishReason"))
            if candidate.get("finishReason") in ("MAX_TOKENS", _MALFORMED_CALL):
                state.response["candidates"] = [candidate]
        if queries := _count_queries(event):
            state.response[_QUERIES] = max(queries, as_count(state.response.get(_QUERIES)))

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage, counting thinking tokens as output, and the searches."""
        usage = _read_usage(response)
        queries = max(_count_queries(response), as_count(response.get(_QUERIES)))
        if usage is not None and queries:
            is_per_prompt = request.model.startswith(_BILLED_PER_PROMPT)
            usage.passes[0][1]["web_searches"] = 1 if is_per_prompt else queries
        return usage


class Embed(ApiAdapter):
    """Adapter for Gemini's `embedContent` and `batchEmbedContents`."""

    operation = "embeddings"

    def inspect(self, request: ModelRequest) -> None:
        """Computes an upper bound on the total input tokens of an embedding request."""
        request.is_batch = True
        request.input_tokens -= HIDDEN_TOKENS
        for item in (request.body, *as_objects(request.body.get("requests"))):
            _inspect_contents(request, item.get("content"), _EMBEDDED_FILE_TOKENS)

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Reads `usageMetadata`, which older embedding models omit."""
        return _read_usage(response)


def _read_usage(response: Json) -> Usage | None:
    counts = read_usage("google", "default", response)
    if counts is None:
        return None
    reasons = [
        candidate.get("finishReason") for candidate in as_objects(response.get("candidates"))
    ]
    model, tier = as_text(response.get("modelVersion")), _tier(response["usageMetadata"])
    usage = Usage([("", counts)], model, tier, hit_limit="MAX_TOKENS" in reasons)
    usage.is_malformed = _MALFORMED_CALL in reasons
    return usage


def _count_queries(response: Json) -> int:
    return sum(
        len(as_list(as_object(candidate.get("groundingMetadata")).get("webSearchQueries")))
        for candidate in as_objects(response.get("candidates"))
    )


def _inspect_contents(request: ModelRequest, contents: object, file_tokens: int) -> None:
    pending = as_objects(contents)
    while pending:
        for part in map(_camel, as_objects(pending.pop().get("parts"))):
            pending += as_objects(part.get("functionResponse"))
            media = _camel(part.get("inlineData") or part.get("fileData"))
            kind = as_text(media.get("mimeType"))
            if not media or (kind.startswith("text/") and "data" in media):
                continue
            request.input_kinds = tuple({*request.input_kinds, *_MEDIA_KINDS})
            if kind.startswith("image/"):
                add_image(request, media.get("data"))
            else:
                request.input_tokens += file_tokens - len(as_text(media.get("data")))


def _tier(source: Json) -> dict[str, str]:
    tier = as_text(source.get("serviceTier")).lower()
    return {"service_tier": tier} if tier else {}


def _camel(value: object) -> Json:
    """Returns an object's non-null fields under their camelCase names."""
    return {_camel_name(key): inner for key, inner in as_object(value).items() if inner is not None}


def _camel_name(key: str) -> str:
    return re.sub(r"(?<=.)_([a-z])", lambda match: match[1].upper(), key) if "_" in key else key


def _spelling(fields: Json, name: str) -> str:
    """Returns the key that an object uses for a camelCase name, or else that name."""
    return next((key for key in fields if _camel_name(key) == name), name)
