"""A parsed model request, independent of its wire protocol.

A token is at least one byte of text, so the length of a request bounds its input tokens. Images,
files and input stored at the provider are bounded separately.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX
from maxwell.gateway.worker.parsing.json_values import Json
from maxwell.gateway.worker.parsing.labels import body_labels
from maxwell.gateway.worker.parsing.multipart_form import parse_form
from maxwell.gateway.worker.parsing.request_history import EncodedHistory
from maxwell.gateway.worker.pricing.model_families import PART_TOKENS_MAX
from maxwell.gateway.worker.pricing.tool_search import ToolSearch
from maxwell.gateway.worker.pricing.web_search import WebSearch

if TYPE_CHECKING:
    from maxwell.gateway.worker.protocols.base import ApiAdapter

HIDDEN_TOKENS: Final = 1_000
"""Token allowance for provider-added input: chat template, tool and format instructions."""
UNBOUNDED_TOKENS: Final = 2_000_000
"""Placeholder token count for input of unknown size, capped by the model's context window."""
PROOF_FIELD: Final = "maxwell_proof"
"""The request field that asks for a proof, and the response field that holds it."""
FORM_FIELDS: Final = ("model", "n", "output_format", "quality", "size", "user")
"""The fields of a multipart request that affect its cost or label it."""
CACHE_WORDS: Final = ("cache_control", "prompt_cache_options", "ttl")
"""The keys by which a request asks for cache writes."""
_FIELD_BYTES_MAX: Final = 1_024
_ATTEMPTS_MAX: Final = 16
_TEMPLATE_TOKENS: Final = 64
"""The usual size of a chat template. Claude's instructions for tools need `HIDDEN_TOKENS`."""
_PROSE_BYTES: Final = b"abcdefghijklmnopqrstuvwxyz "
_PROSE_BYTES_PER_TOKEN: Final = 3
_PAIR_OR_BACKSLASH: Final = re.compile(rb"\\(?:\\|(?i:ud[89ab]..\\ud[c-f]..))")
_LONE_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]")
_LONG_WORD: Final = re.compile(rb"(?<![\w+/=-])[\w+/=-]{256,}")


class Attempt(msgspec.Struct, frozen=True):
    """An extra billable pass over a request's input, by a fallback model or to summarize it.

    Attributes:
        model: the model name, or None if the provider chooses it.
        output_tokens: the output token limit of this pass, if any.
        output_floor: tokens that the pass may generate regardless of the request's limit.
        speed: the speed mode, if it overrides the request's.
    """

    model: str | None
    output_tokens: int | None = None
    output_floor: int = 0
    speed: str = ""


class ModelRequest(msgspec.Struct, kw_only=True):
    """A parsed request to a billed endpoint, populated by the protocol adapter.

    Attributes:
        body: the program's JSON, which must not be modified. It is empty if `packed` is set.
        history: the messages. If it is set, most of them and the tools are `msgspec.Raw` in `body`.
        packed: a large request's body, encoded.
        model: the requested model or deployment.
        input_tokens: an upper bound on the input, excluding `references`.
        references: IDs of stored input, each with the tokens to assume if its size is unknown.
        conversation: the ID of a stored conversation that this call extends.
        is_stored: whether later requests can refer to an Anthropic response by its ID.
        asks_to_store: whether the request asks the provider to keep the response.
        is_batch: whether the context window applies to each input rather than to their total.
        output_tokens: the client's output token limit.
        is_partial: whether that limit covers a whole answer, of which the request yields a part.
        continuation: the token in the request's own field that stands for the answer so far.
        earlier_tokens_min: the least output that a continuation token stands for.
        earlier_tokens_max: the most such output.
        has_stored_output: whether a stored interaction in `references` includes that output.
        chat_keys: the names under which a chat states that limit.
        output_floor: tokens that the model may generate regardless of any limit.
        thinking_tokens: the client's thinking budget, which is part of the output.
        is_reasoning_off: whether the request asks for no reasoning.
        has_unstreamed_output: whether the provider may bill output that is not in the response.
        is_stream: whether the body asks for a stream.
        detached: why the provider's work is not bounded by this request: it continues without a
            connection (`background`), or an `agent` of the provider makes calls of its own.
        is_from_langchain: whether LangChain reads that stream, and so needs events while it waits.
        echoed_bytes: the size of the settings that the response repeats.
        choices: the number of completions requested.
        attempts: additional passes that may be billed.
        context: settings that affect the price, such as `service_tier`.
        open_setting: a pricing setting (a key of `context`) that the request leaves unset. The
            default of the user's provider account then applies.
        input_kinds: `genai-prices` rates that may apply to the input.
        output_kinds: `genai-prices` rates that may apply to the output. A model that has a rate
            for images or video generates them unasked.
        gets_markers: whether the gateway adds cache markers if the funds cover their writes.
        hides_usage: whether the gateway asks a stream for usage that the program does not expect.
        search: the provider's web search, if the request enables it.
        tool_search: the provider's tool search, if the request enables it.
        unbounded: the name of a provider-hosted feature whose cost has no upper bound.
        uncapped: the name of billed work that the output token limit does not cover.
        allowance_tokens: the output tokens to reserve for that work, as far as funds allow.
        image_model: the model of the provider's image generation tool.
        is_media: whether the endpoint generates images or speech, or transcribes audio.
        characters: the length of the text, if the model is billed by the character.
        form: the multipart body to forward. If it is set, `body` has only the `FORM_FIELDS`.
    """

    body: Json
    model: str
    input_tokens: int
    history: EncodedHistory | None = None
    packed: bytes = b""
    references: list[tuple[str, int]] = []
    conversation: str = ""
    is_stored: bool = False
    asks_to_store: bool = False
    is_batch: bool = False
    output_tokens: int | None = None
    is_partial: bool = False
    continuation: str = ""
    earlier_tokens_min: int = 0
    earlier_tokens_max: int = 0
    has_stored_output: bool = False
    chat_keys: tuple[str, ...] = ()
    output_floor: int = 0
    thinking_tokens: int = 0
    is_reasoning_off: bool = False
    has_unstreamed_output: bool = False
    is_stream: bool = False
    detached: Literal["", "background", "agent"] = ""
    is_from_langchain: bool = False
    echoed_bytes: int = 0
    choices: int = 1
    attempts: list[Attempt] = []
    context: dict[str, str] = {}
    open_setting: str = ""
    input_kinds: tuple[str, ...] = ("input_mtok",)
    output_kinds: tuple[str, ...] = (
        "output_mtok",
        "output_reasoning_mtok",
        "output_image_mtok",
        "output_video_mtok",
    )
    gets_markers: bool = False
    hides_usage: bool = False
    search: WebSearch | None = None
    tool_search: ToolSearch | None = None
    unbounded: str = ""
    uncapped: str = ""
    allowance_tokens: int = 0
    image_model: str = ""
    is_media: bool = False
    characters: int = 0
    form: bytes = b""
    labels: dict[str, str] = {}

    @property
    def models(self) -> list[str]:
        if not self.attempts:
            return [self.model]
        return [self.model, *(a.model for a in self.attempts if a.model is not None)]

    @property
    def rate_kinds(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """The rates that may apply to the input, with any added markers, and to the output."""
        added = ("added_cache_write_mtok",) if self.gets_markers else ()
        return self.input_kinds + added, self.output_kinds

    @property
    def has_searches(self) -> bool:
        """Whether the provider may search the web or the program's tools."""
        return self.search is not None or self.tool_search is not None

    @property
    def has_fallbacks(self) -> bool:
        return any(attempt.model != self.model for attempt in self.attempts)

    def output_within(self, maximum: int) -> int:
        """Returns the most new tokens that the request yields if it states an output maximum."""
        if not self.is_partial:
            return maximum
        return min(PART_TOKENS_MAX, max(1, maximum - self.earlier_tokens_min))


def parse_request(
    api: ApiAdapter, data: bytes, model: str | None = None, history: EncodedHistory | None = None
) -> ModelRequest:
    """Parses a request body.

    Args:
        model: the name in the URL, if there is one.
        history: the messages in `data`, if they may stay encoded.

    Raises:
        Refusal: the request is invalid.
    """
    try:
        if history is None:
            body = msgspec.json.decode(data, type=Json)
            text, undecoded_bytes = msgspec.json.encode(body), 0
        else:
            body, text, undecoded_bytes = history.decode_request()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        cause = str(error)
        if _LONE_SURROGATE.search(_PAIR_OR_BACKSLASH.sub(b"", data)):
            cause = "a string has half of a surrogate pair, as if it was cut within a character"
        raise Refusal("request", f"the request is not a JSON object: {cause}") from error
    name = model or body.get("model") or api.implied_model(body)
    if not isinstance(name, str) or not name or not name.isprintable():
        raise Refusal("request", "the request names no model")
    if body.pop(PROOF_FIELD, None) not in (None, False):
        raise Refusal(
            "request",
            f"{PROOF_FIELD}: replies from hosted APIs and other model servers cannot be proved, so "
            f"the request for {name[:NAME_LENGTH_MAX]!r} was not sent. Only a registered model "
            "that Maxwell serves with --model can be proved",
        )
    input_tokens = len(text) + undecoded_bytes + HIDDEN_TOKENS
    request = ModelRequest(body=body, model=name, input_tokens=input_tokens, history=history)
    request.labels = body_labels(body)
    request.is_stream = body.get("stream") is True
    if b'"cache_control"' in text or b'"prompt_cache_options"' in text:
        request.input_kinds += ("cache_write_mtok", "cache_write_5m_mtok")
        for ttl in ("1h", "12h"):
            if f'"ttl":"{ttl}"'.encode() in text:
                request.input_kinds += (f"cache_write_{ttl}_mtok",)
    api.inspect(request)
    if history is not None and request.search is None and "tools" in request.body:
        # They take three times the memory as objects, and nothing changes them any more.
        request.body["tools"] = history.encoded(request.body["tools"])
    request.has_unstreamed_output |= bool(request.attempts)
    if len(request.attempts) > _ATTEMPTS_MAX:
        raise Refusal("request", f"the request has more than {_ATTEMPTS_MAX} fallback models")
    if max(map(len, request.models)) > NAME_LENGTH_MAX:
        raise Refusal("request", f"a model name is longer than {NAME_LENGTH_MAX} characters")
    return request


def likely_input_tokens(request: ModelRequest) -> int:
    """Estimates the input, on the high side for natural language, code and data.

    Three lower-case letters or spaces count as a token, and so does every other byte.
    """
    if request.is_media:
        return request.input_tokens
    text = msgspec.json.encode(request.body)
    # `input_tokens` does not count base64 images by their length.
    text = _LONG_WORD.sub(lambda word: word[0] if word[0].islower() else b"", text)
    prose_bytes = len(text) - len(text.translate(None, _PROSE_BYTES))
    prose_tokens = -(-prose_bytes // _PROSE_BYTES_PER_TOKEN)
    tokens = request.input_tokens - prose_bytes + prose_tokens
    if not (request.is_batch or ("claude" in request.model and b'"tools"' in text)):
        tokens -= HIDDEN_TOKENS - _TEMPLATE_TOKENS
    return min(request.input_tokens, max(tokens, prose_tokens))


def parse_form_request(
    api: ApiAdapter, content_type: str, data: bytes, model: str | None
) -> ModelRequest:
    """Parses a multipart request body, and raises the same errors as `parse_request`."""
    parts = parse_form(content_type, data)
    fields: Json = {}
    for name, content, _ in parts:
        if name in fields and name != "user":
            raise Refusal("request", f"the form has more than one {name!r}")
        if name in FORM_FIELDS:
            text = bytes(content[:_FIELD_BYTES_MAX]).decode(errors="replace")
            fields[name] = int(text) if name == "n" and text.isdecimal() else text
    request = parse_request(api, msgspec.json.encode(fields), model)
    request.form = data
    request.input_tokens += request.choices * sum(len(p.content) for p in parts if not p.is_file)
    api.inspect_files(request, [part.content for part in parts if part.is_file])
    return request
