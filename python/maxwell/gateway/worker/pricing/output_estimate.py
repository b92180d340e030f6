"""Bounds what a provider has generated for a call that reports no usage.

Text that has arrived counts by its size. Output that may be unseen, such as hidden reasoning or the
events that the gateway has not read, counts by its duration at the provider's highest speed.
"""

from __future__ import annotations

import re
import time
from math import ceil
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.billing_ipc import TOKENS_PER_S
from maxwell.gateway.shared.providers import GEMINI
from maxwell.gateway.worker.parsing import aws_event_stream

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell._native import TextRelay

_FASTER_PROVIDERS: Final = {GEMINI: 500, "groq": 3_000, "cerebras": 3_000}
_SEARCHES_PER_S: Final = 1
_BYTES_PER_TOKEN: Final = 4
_BODY_BYTES_PER_TOKEN: Final = 3
TEXT_KEYS: Final = (
    rb"content|text|delta|arguments|partial_json|thinking|reasoning|reasoning_content|refusal"
    rb"|response|input|data"
)
STRING_CONTENT: Final = rb'(?>[^"\\]++|\\.)*+'
_TEXT: Final = re.compile(
    rb'"(?:%b)": ?"(%b)"|"(?:args|arguments)": ?(\{.*)' % (TEXT_KEYS, STRING_CONTENT)
)
"""Matches generated text. Gemini and Ollama send a tool's arguments as an object."""
_BODY_TEXT: Final = re.compile(
    rb'"(?:%b)": ?"(%b)"|"(?:args|arguments|input)": ?(\{.*)' % (TEXT_KEYS, STRING_CONTENT),
    re.DOTALL,
)
"""Outside a stream, Claude also sends arguments as an object, which may span lines."""
_RESPONSE_TEXT: Final = re.compile(rb'"(?:%b)": ?"(%b)"()' % (TEXT_KEYS, STRING_CONTENT))
"""OpenAI's Responses have no such objects, but repeat tool schemas that may look like them."""
_IS_RESPONSE: Final = re.compile(rb'"object": ?"response"|"type": ?"response\.')
_SCANNED_BYTES_MAX: Final = 2 << 20
"""The size of a larger body alone counts for more tokens than any model writes."""
_REPEATS_ALL_TEXT: Final = re.compile(rb'"type": ?"response\.(?:completed|incomplete|done)"')
_REPEATS_TEXT: Final = re.compile(
    rb'"type": ?"response\.(?:[\w.]+\.done|created|in_progress|queued|failed)"'
)
_BUFFERED: Final = re.compile(rb'tool_use"|"partial_json"|"toolUse"')
"""Matches the events of a tool call, whose arguments Claude streams only one value at a time."""
_SEARCH: Final = re.compile(
    rb'"type": ?"(?:server_tool_use|tool_search_call|response\.web_search_call\.in_progress)'
)
_BODY_SEARCH: Final = re.compile(rb'"type": ?"(?:server_tool_use|(?:tool|web)_search_call)"')
_HEAD_BYTES: Final = 256


class OutputEstimate:
    """Follows one response. Create it when the request is sent.

    Args:
        may_reason: whether the model may generate tokens that a response does not show.
        choices: the number of completions, which share the response's text.
        clock: returns monotonic time in seconds.

    Attributes:
        blocked_s: how long the gateway has not read the stream, because the client was slow.
        relay: forwards the stream at present. Its events are added when it ends.
        early_tokens_max: the most tokens to assume before the first text, if the time until then
            may have been spent in a queue.
    """

    def __init__(
        self,
        provider: str,
        *,
        may_reason: bool,
        choices: int = 1,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tokens_per_s = _FASTER_PROVIDERS.get(provider, TOKENS_PER_S)
        self._may_reason = may_reason
        self._choices = choices
        self._clock = clock
        self._sent_at = self._heard_at = clock()
        self._first_text_at: float | None = None
        self._shows_text = False
        self._buffered_since: float | None = None  # Since when a tool call may hide output.
        self._text_bytes = 0
        self._body_bytes = 0
        self._searches = 0
        self.blocked_s = 0.0
        self.relay: TextRelay | None = None
        self.early_tokens_max: int | None = None

    @property
    def is_visible(self) -> bool:
        """Whether the response shows all the output so far."""
        return self._shows_text and not self._may_reason

    @property
    def has_text(self) -> bool:
        return self._text_bytes > 0

    def elapsed_s(self) -> float:
        return self._clock() - self._sent_at

    def silent_s(self) -> float:
        """Returns the time since the request was sent, or since the stream's latest event."""
        return self._clock() - self._heard_at if self.relay is None else self.relay.silent_s()

    def on_stream(self) -> None:
        """Records that the response is a stream, which shows text as it is generated."""
        self._shows_text = True

    def on_body(self, size_bytes: int, echoed_bytes: int) -> None:
        """Records the size of a response that is not a stream, and of the request's part in it."""
        self._body_bytes = size_bytes and max(1, size_bytes - echoed_bytes)

    def add_body(self, body: bytes) -> None:
        """Counts the text and the web searches in a complete response that is not a stream."""
        if len(body) <= _SCANNED_BYTES_MAX:
            self._text_bytes = _text_bytes(_BODY_TEXT, body)
            self._searches = len(_BODY_SEARCH.findall(body))
            self._shows_text = self.has_text

    def add(self, event: bytes) -> int:
        """Counts the generated text and the web searches in a stream event other than an error.

        Returns the size of the text, or 0 if the event also starts a search.
        """
        self._heard_at = self._clock()
        if aws_event_stream.is_message(event):
            event = msgspec.json.encode(aws_event_stream.message_data(event))
        if _REPEATS_TEXT.search(event, 0, _HEAD_BYTES):
            return 0
        size = _text_bytes(_TEXT, event)
        if size and _REPEATS_ALL_TEXT.search(event, 0, _HEAD_BYTES):
            size = max(0, size - self._text_bytes)
        if size and self._first_text_at is None:
            self._first_text_at = self._heard_at
        self._text_bytes += size
        is_search = bool(_SEARCH.search(event, 0, _HEAD_BYTES))
        self._searches += is_search
        if _BUFFERED.search(event, 0, _HEAD_BYTES):
            self._buffered_since = self._heard_at
        elif size:
            self._buffered_since = None
        return 0 if is_search else size

    def add_similar(self, text_bytes: int, ago_s: float = 0) -> None:
        """Counts the text of events that otherwise equal the latest one passed to `add`."""
        self._heard_at = self._clock() - ago_s
        self._text_bytes += text_bytes
        if self._buffered_since is not None:
            self._buffered_since = self._heard_at

    def tokens(self, notice_s: float = 0, *, may_be_withheld: bool = False) -> int:
        """Returns each choice's text plus what may be unseen, and at least one token per byte.

        After 400 bytes in 2 s, with hidden reasoning at 250 tokens a second, that is the larger of
        400 and 400 / 4 + 500. If all output is visible, only the time of held-back output counts.

        Args:
            notice_s: the time for which the provider may still generate.
            may_be_withheld: whether the provider may have rejected output instead of sending it.
        """
        unseen_s = self.elapsed_s()
        if self.is_visible and not may_be_withheld:
            buffered_s = self._clock() - (self._buffered_since or self._clock())
            unseen_s = min(unseen_s, self.blocked_s + buffered_s)
        unseen = ceil(self._tokens_per_s * (unseen_s + notice_s))
        if self.early_tokens_max is not None:
            working_s = 0 if self._first_text_at is None else self._clock() - self._first_text_at
            later = ceil(self._tokens_per_s * (working_s + notice_s))
            unseen = min(unseen, self.early_tokens_max + later)
        seen = ceil(self._text_bytes / self._choices)
        by_size = self._body_bytes // (_BODY_BYTES_PER_TOKEN * self._choices)
        return max(seen, by_size, seen // _BYTES_PER_TOKEN + unseen)

    def searches(self) -> int | None:
        """Returns the most web searches that can have started; None if all may have."""
        if self._shows_text:
            return self._searches
        return None if self._body_bytes else ceil(self.elapsed_s() * _SEARCHES_PER_S)


def _text_bytes(pattern: re.Pattern[bytes], data: bytes) -> int:
    if _IS_RESPONSE.search(data, 0, _HEAD_BYTES):
        pattern = _RESPONSE_TEXT
    return sum(len(text or arguments) for text, arguments in pattern.findall(data))
