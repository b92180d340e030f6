"""Gateway adapter for the text models whose `InvokeModel` body has the maker's own format."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_count, as_list, as_object
from maxwell.gateway.worker.protocols.base import (
    CHOICES_MAX,
    ApiAdapter,
    Usage,
    add_image,
    inspect_content,
    read_integer,
)
from maxwell.gateway.worker.protocols.tool_definitions import inspect_tools

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

METRICS: Final = "amazon-bedrock-invocationMetrics"
_LIMIT_FIELDS: Final = {
    r"amazon\.titan-(?:text|tg1)": ("textGenerationConfig", "maxTokenCount"),
    r"meta\.llama": ("max_gen_len",),
    r"mistral\.|cohere\.command|ai21\.jamba|deepseek\.r1": ("max_tokens",),
    r"ai21\.j2": ("maxTokens",),
}
_CHOICE_KEYS: Final = ("n", "num_generations", "numResults")
_COUNT_KEYS: Final = (
    ("inputTokenCount", "outputTokenCount"),
    ("prompt_token_count", "generation_token_count"),
    ("prompt_tokens", "completion_tokens"),
)


class PlainText(ApiAdapter):
    """Bounds a request that states its maximum. An added one would replace a low default."""

    def accepts(self, request: ModelRequest) -> bool:
        """Returns whether the model's format is known, and the request has a maximum."""
        return _stated_limit(request) > 0

    def inspect(self, request: ModelRequest) -> None:
        body = request.body
        request.output_tokens = _stated_limit(request)
        request.choices = max(
            read_integer(body, key, maximum=CHOICES_MAX) or 1 for key in _CHOICE_KEYS
        )
        inspect_tools(request, body.get("tools"))
        inspect_tools(request, inspect_content(request, body.get("messages")))
        for image in as_list(body.get("images")):
            add_image(request, image)

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        """Returns the output maximum's place in the model's format."""
        return [_limit_field(request.model)]

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Reads Bedrock's own counts, or else the model's."""
        source = as_object(response.get(METRICS)) or as_object(response.get("usage")) or response
        for keys in _COUNT_KEYS:
            if counts := read_counts(source, *keys):
                return Usage([("", counts)], has_stop_reason=False)
        return None


def read_counts(reported: Json, input_key: str, output_key: str) -> dict[str, int] | None:
    """Returns the input and output tokens, or None if either is missing or invalid."""
    counts = {"input_tokens": reported.get(input_key), "output_tokens": reported.get(output_key)}
    valid = {key: as_count(value) for key, value in counts.items()}
    return valid if valid == counts else None


def _limit_field(model: str) -> tuple[str, ...]:
    return next((field for name, field in _LIMIT_FIELDS.items() if re.search(name, model)), ())


def _stated_limit(request: ModelRequest) -> int:
    value: object = request.body
    for key in _limit_field(request.model):
        value = as_object(value).get(key)
    return as_count(value)
