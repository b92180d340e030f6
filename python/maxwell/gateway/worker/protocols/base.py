"""The interface of protocol adapters, and the request checks that they share."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.objects.created import Created, created_by_call
from maxwell.gateway.worker.parsing.continuation_tokens import add_issued_tokens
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
from maxwell.gateway.worker.protocols.tool_definitions import TOOL_BLOCKS, tools_in_block

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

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
_NESTED_KEYS: Final = ("content", "output", "tool_changes")
_IMAGES: Final = frozenset({"image", "image_url", "input_image", "computer_screenshot"})
_AUDIO: Final = frozenset({"input_audio", "audio_url"})
_FILES: Final = _AUDIO | {
    "container_upload", "document", "document_url", "file", "input_file", "input_video",
    "video_url",
}  # fmt: skip
_MEDIA: Final = _IMAGES | _FILES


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

    @property
    def is_placeholder(self) -> bool:
        """Whether every count is zero, as from a proxy that has none. A free call has no pass."""
        return bool(self.passes) and not any(any(counts.values()) for _, counts in self.passes)

    def total(self, key: str) -> int:
        total = 0
        for _, counts in self.passes:
            total += counts.get(key, 0)
        return total


class CountRequest(NamedTuple):
    """A free request that counts input tokens.

    Attributes:
        fields: the keys of the program's request that it accounts for. The others keep their bound
            by bytes.
    """

    path: str
    body: Json
    fields: Container[str]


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
        continuations: see `add_issued_tokens`; None unless the request `is_partial`.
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
    continuations: dict[str, bool] | None = None

    def read_reply(self, payload: Json) -> None:
        """Records the tool calls, new objects and continuation tokens in a response or an event."""
        self.reply.read(payload)
        if self.created is not None:
            self.created |= created_by_call(payload)
        if self.continuations is not None:
            add_issued_tokens(self.continuations, payload, is_finished=self.finished)

    def read_error(self, payload: Json) -> bool:
        """Records the error in a response or an event, and returns whether there is one."""
        error = payload.get("error") or (payload if payload.get("type") == "error" else None)
        if not error and payload.get("status") == "failed":
            error = next(iter(as_objects(payload.get("errors"))), None)  # A Gemini interaction.
        if error and not self.error_text:
            kinds = (as_object(error).get(key) for key in ("type", "code", "status"))
            kind = " ".join(str(kind) for kind in kinds if kind not in (None, "error"))
            text = msgspec.json.encode({"error": error}).decode()
            self.error_kind, self.error_text = kind[:_ERROR_LENGTH_MAX], text[:_ERROR_LENGTH_MAX]
            self.failed = True
        return bool(error)


class ApiAdapter(ABC):
    """Base class for adapters that bound and extract the token usage of a billed endpoint.

    `inspect` sees each request, whose `input_tokens` starts at its size in bytes, and corrects that
    for media and tools. A stream's events go to `read_event`, and the result to `read_usage`.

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
        [*CACHE_WORDS, *_IMAGES, *_FILES, *TOOL_BLOCKS, "audio", "tool_reference", "tools"]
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

    def count_request(self, request: ModelRequest) -> CountRequest | None:
        """Returns the request that counts the input tokens, if there is one."""
        return None

    def is_content(self, event: Json) -> bool:
        """Returns whether a stream event shows that the model has begun to work."""
        return not event.get("error") and event.get("type") not in ("error", "ping", "keepalive")

    def read_event(self, state: StreamState, event: Json) -> None:
        """Updates `state` with one event of a stream."""
        state.response |= event


def reached_maximum(choice: Json) -> bool:
    """Returns whether the output maximum ended a chat's choice, rather than a part of an answer."""
    is_continued = choice.get("native_finish_reason") == "CONTINUATION"
    return choice.get("finish_reason") == "length" and not is_continued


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


def inspect_content(request: ModelRequest, content: object) -> list[Json]:
    """Adjusts the input bound for the images and files in OpenAI or Anthropic content.

    Returns the tools that the content defines, which the caller must inspect.
    """
    tools: list[Json] = []
    for block in _blocks(content):
        kind = as_text(block.get("type"))
        tools += tools_in_block(request, block, kind)
        if kind not in _MEDIA and "audio" not in block:
            continue  # Most of a long history is text and tool calls.
        source = as_object(block.get("source"))
        is_file = kind in _FILES and source.get("type") not in ("text", "content")
        is_stored_audio = "id" in as_object(block.get("audio"))
        if kind in _IMAGES:
            url = block.get("image_url")
            add_image(request, source.get("data") or as_object(url).get("url", url))
        elif is_file or is_stored_audio:
            request.input_tokens += UNBOUNDED_TOKENS
        if kind in _AUDIO and "input_audio_mtok" not in request.input_kinds:
            request.input_kinds += ("input_audio_mtok",)
    return tools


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


def _blocks(content: object) -> list[Json]:
    """Returns messages and their content blocks, but not tool arguments, which are plain text."""
    blocks: list[Json] = []
    level = as_objects(content)
    for _ in range(_DEPTH_MAX + 1):
        blocks += level
        inner: list[Json] = []
        for block in level:
            for key in _NESTED_KEYS:
                if key in block and not isinstance(block[key], str):
                    inner += as_objects(block[key])
            if "source" in block:
                inner += as_objects(as_object(block["source"]).get("content"))
        if not inner:
            return blocks
        level = inner
    raise Refusal("request", f"the request is nested more than {_DEPTH_MAX} deep")
