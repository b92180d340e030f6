"""Gateway adapters for the Decisions APIs, which answer questions about one shared input."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_list, as_object, as_objects, as_text
from maxwell.gateway.worker.pricing.published_rates import read_usage
from maxwell.gateway.worker.protocols.base import ApiAdapter, Usage, inspect_content
from maxwell.gateway.worker.protocols.gemini_interactions import (
    inspect_input,
    read_interaction_counts,
)
from maxwell.gateway.worker.protocols.tool_definitions import inspect_other_fields, inspect_tools

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

_OPERATION: Final = "decisions"
_QUESTION_TOKENS: Final = 256
"""Allowance for the provider's framing of one question, and for its answer."""


class OpenAIDecisions(ApiAdapter):
    """Adapter for OpenAI's `POST /decisions`."""

    operation = _OPERATION

    def inspect(self, request: ModelRequest) -> None:
        """Bounds the input, and the answers of a model that may charge for them."""
        _inspect_own_fields(request)
        stated = request.body.get("questions")
        questions = [*as_object(stated).values()] or as_list(stated)  # Other servers name them.
        request.input_tokens += len(questions) * _QUESTION_TOKENS
        request.input_kinds += ("implicit_cache_write_mtok",)
        instructions = [question.get("instructions") for question in as_objects(questions)]
        for content in (request.body.get("input"), *instructions):
            inspect_tools(request, inspect_content(request, content))
        if not _has_free_output(request):
            request.output_floor = len(questions) * _QUESTION_TOKENS

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        counts = read_usage("openai", "responses", response)
        if counts is None:
            return None
        if _has_free_output(request):
            counts = {name: count for name, count in counts.items() if "output" not in name}
        return Usage([("", counts)], as_text(response.get("model")))


class GeminiDecisions(ApiAdapter):
    """Adapter for Gemini's `POST /decisions`, which generates no output tokens."""

    operation = _OPERATION

    def inspect(self, request: ModelRequest) -> None:
        _inspect_own_fields(request)
        request.input_tokens += len(as_object(request.body.get("questions"))) * _QUESTION_TOKENS
        inspect_tools(request, inspect_input(request, request.body.get("input")))

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage, which has the form of an interaction's."""
        counts = read_interaction_counts(as_object(response.get("usage")))
        return None if counts is None else Usage([("", counts)])


def _inspect_own_fields(request: ModelRequest) -> None:
    """Notes a hosted tool outside the input. Neither API documents a place for one."""
    inspect_tools(request, request.body.get("tools"))
    inspect_other_fields(request, request.body)


def _has_free_output(request: ModelRequest) -> bool:
    """Returns whether the model is one of OpenAI's, whose output is free only at this endpoint."""
    return request.model.rpartition("/")[2].startswith("gpt-")
