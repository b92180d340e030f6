"""The interface of protocol adapters, and the request checks that they share."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.objects.created import Created, created_by_call
from maxwell.gateway.worker.parsing.json_values import (
    TOKENS_MAX,
    FieldPath,
    Json,
    as_object,
    as_objects,
    as_text,
)
from maxwell.gateway.worker.parsing.model_request import CACHE_WORDS, UNBOUNDED_TOKENS, Attempt
from maxwell.gateway.worker.pricing.stated_cost import StatedCost
from maxwell.gateway.worker.pricing.tool_search import ToolSearch

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.gateway.worker.parsing.model_request import ModelRequest

CHOICES_MAX: Final = 128
IMAGE_TOKENS: Final = 12_000
"""Maximum tokens per image, unless `_IMAGE_TOKENS_BY_MODEL` overrides it."""
_IMAGE_TOKENS_BY_MODEL: Final = {
    "4o-mini": 50_000,
    "claude": 5_000,
    r"gpt-(5\.[6-9]|[6-9])": 36_000,
}
"""From GPT-5.6 on, an image keeps its size, up to 30,000 patches of 1.2 tokens."""
_SUMMARY_TOKENS: Final = 4_096
"""Output tokens to reserve for a provider's summary of the input, even above the request limit."""
_ERROR_LENGTH_MAX: Final = 1_000
_DEPTH_MAX: Final = 40
_IMAGES: Final = frozenset({"image", "image_url", "input_image", "computer_screenshot"})
_AUDIO: Final = frozenset({"input_audio", "audio_url"})
_FILES: Final = _AUDIO | {
    "container_upload", "document", "document_url", "file", "input_file", "input_video",
    "video_url",
}  # fmt: skip
_TOOL_LISTS: Final = frozenset({"additional_tools", "tool_search_output"})
TOOL_SEARCH_TOKENS: Final = 500
"""Allowance for the definition of a provider's tool search."""
_CLIENT_TOOLS: Final = {
    # Type prefix: allowance for the definition that the provider adds to the prompt.
    "function": 0,
    "custom": 0,
    "namespace": 0,
    "browser_toolset": 10_000,
    "computer_toolset": 10_000,
    "computer": 2_000,
    "memory_": 2_000,
    "text_editor_": 1_000,
    "apply_patch": 1_000,
    "bash_": 500,
    "local_shell": 500,
    "wait_": 500,
}


class Usage(msgspec.Struct):
    """The token usage that a provider reports for a call.

    Attributes:
        passes: (model, token counts) for each billed pass. An empty name means `model`. Counts use
            the field names of `genai_prices.Usage`.
        model: the model that produced the response.
        context: reported settings that affect the price.
        hit_limit: whether generation stopped at the output token limit.
        has_stop_reason: whether `hit_limit` is known. If not, only the output's length shows a cut.
        is_malformed: whether it stopped with output that cannot be parsed, as a cut can cause.
        stored: token counts of stored objects that later requests can reference, by ID.
        tool_models: the names in `passes` of models that a hosted tool ran, at their own prices.
    """

    passes: list[tuple[str, dict[str, int]]]
    model: str = ""
    context: dict[str, str] = {}
    hit_limit: bool = False
    has_stop_reason: bool = True
    is_malformed: bool = False
    stored: dict[str, int] = {}
    tool_models: list[str] = []

    def total(self, key: str) -> int:
        """Sums a token count over all passes."""
        total = 0
        for _, counts in self.passes:
            total += counts.get(key, 0)
        return total


class StreamState(msgspec.Struct):
    """Usage and completion status accumulated from a streaming response.

    Attributes:
        response: the input for `ApiAdapter.read_usage`, shaped like a non-streaming response.
        finished: whether generation has ended, so that reported usage is final.
        complete: whether no further usage can follow.
        has_content: whether an event has shown that the model has begun to work.
        hit_limit: whether a choice ended at the output maximum, even if no usage follows.
        failed: whether the provider sent an error event.
        error_kind: the type, code and status of that error.
        error_text: the beginning of the whole error. A later event may be the first to have it.
        unreported_bytes: output received since the usage was last reported.
        usage: the result of `read_usage`, if a large `response` has been discarded.
        stated_cost: the cost that the discarded `response` stated.
        reply: the tools that the response called.
        created: the stored objects whose owner is yet to be recorded; None if they need none.
    """

    response: Json = {}
    finished: bool = False
    complete: bool = False
    has_content: bool = False
    hit_limit: bool = False
    failed: bool = False
    error_kind: str = ""
    error_text: str = ""
    unreported_bytes: int = 0
    usage: Usage | None = None
    stated_cost: StatedCost | None = None
    reply: Reply = msgspec.field(default_factory=Reply)
    created: Created | None = None

    def read_reply(self, payload: Json) -> None:
        """Records the tool calls and the new objects in a response or an event."""
        self.reply.read(payload)
        if self.created is not None:
            self.created |= created_by_call(payload)

    def read_error(self, payload: Json) -> bool:
        """Records the error in a response or an event, and returns whether there is one."""
        error = payload.get("error") or (payload if payload.get("type") == "error" else None)
        if error and not self.error_text:
            kinds = (as_object(error).get(key) for key in ("type", "code", "status"))
            kind = " ".join(str(kind) for kind in kinds if kind not in (None, "error"))
            text = msgspec.json.encode({"error": error}).decode()
            self.error_kind, self.error_text = kind[:_ERROR_LENGTH_MAX], text[:_ERROR_LENGTH_MAX]
            self.failed = True
        return bool(error)


class ApiAdapter(ABC):
    """Base class for adapters that bound and extract the token usage of a billed endpoint.

    Attributes:
        operation: the kind of call, as OpenTelemetry's `gen_ai.operation.name`.
        has_limit: whether requests accept an output token limit.
        has_tiers: whether a request's body can ask for a flex tier.
        requires_limit: whether a request without one may be invalid.
        history_key: the body key of the message list that grows from turn to turn.
        notable_words: `inspect` and `parse_request` learn nothing from a message that has none of
            these words as a key or a string, so it is not decoded. Spaces separate them.
        counts_references: whether the result of `count_request` includes stored input.
        returns_audio: whether a response that is not an event stream is audio instead of JSON.
    """

    operation: ClassVar[str] = "chat"
    has_limit: ClassVar[bool] = False
    has_tiers: ClassVar[bool] = False
    requires_limit: ClassVar[bool] = False
    history_key: ClassVar[str] = ""
    notable_words: ClassVar[str] = " ".join(
        [*CACHE_WORDS, *_IMAGES, *_FILES, *_TOOL_LISTS, "audio", "tool_reference"]
    )
    counts_references: ClassVar[bool] = True
    returns_audio: ClassVar[bool] = False

    @abstractmethod
    def inspect(self, request: ModelRequest) -> None:
        """Sets a request's input and output token bounds from its body.

        Raises:
            Refusal: the request is invalid.
        """

    @abstractmethod
    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts the usage from a response; returns None if it has none that is valid."""

    def implied_model(self, body: Json) -> str:
        """Returns the name by which to price a request without a model; empty if it is invalid."""
        return ""

    def read_header_usage(self, headers: Mapping[str, str]) -> Usage | None:
        """Extracts the usage from the headers of a response whose body has none."""
        return None

    def inspect_files(self, request: ModelRequest, files: list[memoryview]) -> None:
        """Adds the files of a multipart request to its token bounds.

        Raises:
            Refusal: the endpoint takes no files.
        """
        raise Refusal("request", "the request is not a JSON object: it is a multipart form")

    def limit_fields(self, request: ModelRequest, chat_keys: tuple[str, ...]) -> list[FieldPath]:
        """Returns the fields that must hold the output maximum for it to apply.

        `chat_keys` are the names under which the provider accepts it in chat completions.
        """
        return []

    def tier_field(self, request: ModelRequest) -> FieldPath:
        """Returns the field that holds the service tier, if the endpoint `has_tiers`."""
        return ("service_tier",)

    def search_fields(self, request: ModelRequest) -> list[FieldPath]:
        """Returns the fields that hold the maximum number of web searches."""
        return []

    def count_request(self, request: ModelRequest) -> tuple[str, Json] | None:
        """Returns the endpoint and body of a free request that counts the input tokens."""
        return None

    def is_content(self, event: Json) -> bool:
        """Returns whether a stream event shows that the model has begun to work."""
        return not event.get("error") and event.get("type") not in ("error", "ping", "keepalive")

    def read_event(self, state: StreamState, event: Json) -> None:
        """Updates `state` with one event of a stream."""
        state.response |= event


def read_integer(
    source: Json, key: str, *, minimum: int = 1, maximum: int = TOKENS_MAX
) -> int | None:
    """Returns an optional integer parameter.

    Raises:
        Refusal: it is not an integer within the bounds.
    """
    value = source.get(key)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if value is None or (type(value) is int and minimum <= value <= maximum):
        return value
    raise Refusal(
        "request", f"{key}: expected a whole number above {minimum - 1}, got {str(value)[:40]!r}"
    )


def is_web_search(tool: Json) -> bool:
    """Returns whether an OpenAI or Anthropic tool is a version of the provider's web search."""
    return as_text(tool.get("type")).startswith("web_search")


def is_anthropic_tool_search(tool: Json) -> bool:
    """Returns whether a tool is a version of Anthropic's tool search."""
    return as_text(tool.get("type")).startswith("tool_search_tool_")


def split_web_search(tools: object) -> tuple[Json | None, list[Json]]:
    """Returns the first web search tool, and all other tools."""
    listed = as_objects(tools)
    search = next(filter(is_web_search, listed), None)
    return search, [tool for tool in listed if tool is not search]


def inspect_tools(request: ModelRequest, tools: object) -> None:
    """Adds the tokens of provider-injected tool definitions, and notes provider-hosted tools."""
    pending = as_objects(tools)
    while pending:
        tool = pending.pop()
        kind = str(tool.get("type") or "custom")
        environment = as_object(tool.get("environment")).get("type", "local")
        if tool.get("execution") == "client" or (kind == "shell" and environment == "local"):
            kind = "local_shell"
        prefix = next(filter(kind.startswith, _CLIENT_TOOLS), None)
        if prefix is not None:
            request.input_tokens += _CLIENT_TOOLS[prefix]
            pending += as_objects(tool.get("tools"))
        elif kind == "tool_search" or is_anthropic_tool_search(tool):
            request.input_tokens += TOOL_SEARCH_TOKENS
            request.tool_search = ToolSearch(renews_output=is_anthropic_tool_search(tool))
        else:
            request.unbounded = f"the tool {kind[:80]!r}"


def inspect_content(request: ModelRequest, content: object) -> None:
    """Adjusts the input bound for the images and files in OpenAI or Anthropic content."""
    for block in _blocks(content, 0):
        if "type" not in block and "audio" not in block:
            continue  # Most of a long history is plain messages.
        kind, source = as_text(block.get("type")), as_object(block.get("source"))
        is_file = kind in _FILES and source.get("type") not in ("text", "content")
        is_stored_audio = "id" in as_object(block.get("audio"))
        if kind in _IMAGES:
            url = block.get("image_url")
            add_image(request, source.get("data") or as_object(url).get("url", url))
        elif is_file or is_stored_audio:
            request.input_tokens += UNBOUNDED_TOKENS
        elif kind in _TOOL_LISTS:
            inspect_tools(request, block.get("tools"))
        if kind in _AUDIO and "input_audio_mtok" not in request.input_kinds:
            request.input_kinds += ("input_audio_mtok",)


def add_image(request: ModelRequest, encoded: object) -> None:
    """Adjusts `request.input_tokens` to count an image at the model's per-image maximum.

    The maximum replaces the length of the image's encoded data, which was counted as text.
    """
    sizes = (n for name, n in _IMAGE_TOKENS_BY_MODEL.items() if re.search(name, request.model))
    request.input_tokens += next(sizes, IMAGE_TOKENS) - len(as_text(encoded))


def add_compaction(request: ModelRequest, trigger_tokens: int) -> None:
    """Adds to `request.attempts` a billable pass in which the provider summarizes the input."""
    may_trigger = request.references or request.input_tokens >= trigger_tokens
    request.attempts.append(
        Attempt(request.model, output_floor=_SUMMARY_TOKENS if may_trigger else 0)
    )


def _blocks(value: object, depth: int) -> Iterator[Json]:
    """Yields messages and their content blocks, but not tool arguments, which are plain text."""
    if depth > _DEPTH_MAX:
        raise Refusal("request", f"the request is nested more than {_DEPTH_MAX} deep")
    for block in as_objects(value):
        yield block
        embedded = "source" in block and as_object(block["source"]).get("content")
        for inner in (block.get("content"), block.get("output"), embedded):
            if inner and not isinstance(inner, str):
                yield from _blocks(inner, depth + 1)
