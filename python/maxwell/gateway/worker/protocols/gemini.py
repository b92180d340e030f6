"""Gateway adapters for the Gemini API, which accepts camelCase and snake_case fields."""

from __future__ import annotations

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
from maxwell.gateway.worker.pricing.web_search import WebSearch
from maxwell.gateway.worker.protocols.base import (
    CHOICES_MAX,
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

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json

_CLIENT_TOOLS: Final = {"functionDeclarations": 0, "computerUse": COMPUTER_USE_TOKENS}
"""Client-side tool types, with a token allowance for each provider-added definition."""
_SEARCH_TOOLS: Final = ("googleSearch", "googleSearchRetrieval")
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
        body = camel(request.body)
        check_spellings(request, body.get("generationConfig"))
        for tool in map(camel, as_objects(body.get("tools"))):
            for name in tool:
                if name in _CLIENT_TOOLS:
                    request.input_tokens += _CLIENT_TOOLS[name]
                elif name in _SEARCH_TOOLS and has_one_search_fee(request):
                    request.search = WebSearch(1)
                else:
                    request.unbounded = f"the tool {name[:80]!r}"
        for key in ("contents", "systemInstruction"):
            _inspect_contents(request, body.get(key), UNBOUNDED_TOKENS)
        if cache := as_text(body.get("cachedContent")):
            request.references.append((cache, UNBOUNDED_TOKENS))
        request.continuation = as_text(body.get("continuationToken"))
        config = camel(body.get("generationConfig"))
        request.output_tokens = read_integer(config, "maxOutputTokens")
        request.choices = read_integer(config, "candidateCount", maximum=CHOICES_MAX) or 1
        budget = camel(config.get("thinkingConfig")).get("thinkingBudget")
        request.thinking_tokens, request.is_reasoning_off = as_count(budget), budget == 0
        request.context = tier_context(body.get("serviceTier"))
        add_output_media(request, as_list(config.get("responseModalities")))

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        config = spelling(request.body, "generationConfig")
        return [(config, spelling(as_object(request.body.get(config)), "maxOutputTokens"))]

    def tier_field(self, request: ModelRequest) -> FieldPath:
        return (spelling(request.body, "serviceTier"),)

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Builds a `countTokens` request that includes tools and cached content.

        That endpoint is not known to count a continuation token, which has its own bound.
        """
        model = f"models/{request.model}"
        body = request.body | {"model": model}
        body.pop(spelling(body, "continuationToken"), None)
        return CountRequest(f"/{model}:countTokens", {"generateContentRequest": body}, request.body)

    def is_content(self, event: Json) -> bool:
        contents = (as_object(one.get("content")) for one in as_objects(event.get("candidates")))
        has_thought = as_object(event.get("usageMetadata")).get("thoughtsTokenCount")
        return bool(has_thought) or any(content.get("parts") for content in contents)

    def read_event(self, state: StreamState, event: Json) -> None:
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
            usage.passes[0][1]["web_searches"] = 1 if has_one_search_fee(request) else queries
        return usage


class Embed(ApiAdapter):
    """Adapter for Gemini's `embedContent` and `batchEmbedContents`."""

    operation = "embeddings"

    def inspect(self, request: ModelRequest) -> None:
        request.is_batch = True
        request.input_tokens -= HIDDEN_TOKENS
        for item in (request.body, *as_objects(request.body.get("requests"))):
            _inspect_contents(request, item.get("content"), _EMBEDDED_FILE_TOKENS)

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Reads `usageMetadata`, which older embedding models omit."""
        return _read_usage(response)


def _read_usage(response: Json) -> Usage | None:
    counts = read_counts(response.get("usageMetadata"))
    if counts is None:
        return None
    reasons = [
        candidate.get("finishReason") for candidate in as_objects(response.get("candidates"))
    ]
    model = as_text(response.get("modelVersion"))
    tier = tier_context(response["usageMetadata"].get("serviceTier"))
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
        for part in map(camel, as_objects(pending.pop().get("parts"))):
            pending += as_objects(part.get("functionResponse"))
            media = camel(part.get("inlineData") or part.get("fileData"))
            kind = as_text(media.get("mimeType"))
            if not media or (kind.startswith("text/") and "data" in media):
                continue
            check_processing(request, part.get("mediaProcessing"))
            add_media(request, media.get("data"), file_tokens, is_image=kind.startswith("image/"))
