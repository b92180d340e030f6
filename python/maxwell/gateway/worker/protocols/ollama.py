"""Gateway adapters for Ollama's native API, which streams newline-delimited JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.gateway.worker.parsing.json_values import as_count, as_list, as_object, as_objects
from maxwell.gateway.worker.protocols.base import (
    ApiAdapter,
    StreamState,
    Usage,
    add_image,
    read_integer,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import FieldPath, Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest


class Generate(ApiAdapter):
    """Adapter for Ollama's `POST /api/chat` and `POST /api/generate`."""

    has_limit = True

    def inspect(self, request: ModelRequest) -> None:
        """Computes a request's token bounds. A `num_predict` of 0, -1 or -2 means no limit."""
        requested = read_integer(as_object(request.body.get("options")), "num_predict", minimum=-2)
        request.output_tokens = as_count(requested) or None
        for message in (request.body, *as_objects(request.body.get("messages"))):
            for image in as_list(message.get("images")):
                add_image(request, image)

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        return [("options", "num_predict")]

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the final stream event, which contains the token counts."""
        if event.get("done") is True:
            state.response = event
            state.finished = state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage. Ollama omits the counts when it only loads or unloads a model."""
        return _read_usage(response, allow_empty=response.get("done_reason") in ("load", "unload"))


class Embed(ApiAdapter):
    """Adapter for Ollama's `/api/embed` and legacy `/api/embeddings` (which reports no usage)."""

    operation = "embeddings"

    def inspect(self, request: ModelRequest) -> None:
        """Marks the request as a batch, so the context window does not cap its total input."""
        request.is_batch = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts the input token count from `prompt_eval_count`."""
        return _read_usage(response, allow_empty=False)


def _read_usage(response: Json, *, allow_empty: bool) -> Usage | None:
    counts = {
        "input_tokens": as_count(response.get("prompt_eval_count")),
        "output_tokens": as_count(response.get("eval_count")),
    }
    if not any(counts.values()):
        return Usage([]) if allow_empty else None
    return Usage([("", counts)], hit_limit=response.get("done_reason") == "length")
