"""Decodes a request, except for the messages that cannot affect its cost bound.

Those are forwarded byte for byte. Everything else is encoded again, so that the provider cannot
read it differently from the gateway.

A message is notable, and so decoded, if it has one of `ApiAdapter.notable_words`. A run is either
one notable message or a series of others. `_runs` has the index at which each ends, and `_bounds`
the start and end offset of every message.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell._native import digest_prefixes, outline_history
from maxwell.gateway.worker.parsing.json_values import complexity
from maxwell.gateway.worker.parsing.offload import INLINE_BYTES_MAX, INLINE_COMPLEXITY_MAX

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json

_SCANNED_COMPLEXITY_MAX: Final = 10 * INLINE_COMPLEXITY_MAX
DIGEST_KEY: Final = [secrets.randbits(64) for _ in range(4)]
"""Known only to this worker and its children. Digests must not leave them either."""
_SEARCHED_BYTES: Final = 64
"""Preparing a search for a long text takes longer than decoding it."""


class EncodedHistory:
    """The messages of a request, as the client sent them; see `outline_history`.

    Attributes:
        key: the request's key for them.
        complexity: the cost of `decode_request`.
        is_large: whether only a child process may decode all of them.
        is_plain: whether none of them has a notable word.
        undecoded_bytes: the compact size of those that have none, each with a comma.
    """

    def __init__(
        self, data: bytes, key: str, outline: tuple[bytes, list[tuple[int, bool]], int, int, int]
    ) -> None:
        bounds, self._runs, self.undecoded_bytes, total, undecoded = outline
        self.complexity: Final = total - undecoded
        self.is_large: Final = total > INLINE_COMPLEXITY_MAX
        self.is_plain: Final = len(self._runs) == 1 and not self._runs[0][1]
        self._request, self._data = data, memoryview(data)
        self._bounds = memoryview(bounds).cast("I")
        self._complexity_left = INLINE_COMPLEXITY_MAX
        self.key: Final = key

    @classmethod
    def find(cls, data: bytes, key: str, notable_words: str) -> EncodedHistory | None:
        """Returns None unless `data` is valid, has messages and needs no child process."""
        if not key or len(data) > INLINE_BYTES_MAX:
            return None
        outline = outline_history(data, key, notable_words, _SCANNED_COMPLEXITY_MAX)
        history = None if outline is None else cls(data, key, outline)
        return history if history and history.complexity <= INLINE_COMPLEXITY_MAX else None

    def __len__(self) -> int:
        return len(self._bounds) // 2

    def text(self, start: int, end: int) -> memoryview:
        """Returns the JSON of a non-empty range of messages, with commas between them."""
        return self._data[self._bounds[2 * start] : self._bounds[2 * end - 1]]

    def digests(self, settings: bytes, lengths: range) -> list[str]:
        """Hashes `settings` with the text of the first messages, for each number of them."""
        start = self._bounds[0]
        sizes = [self._bounds[2 * length - 1] - start for length in lengths]
        return digest_prefixes(DIGEST_KEY, settings, self._request, start, sizes)

    def message(self, index: int) -> object:
        """Decodes one message. Returns None once a large history's have cost too much."""
        text = self.text(index, index + 1)
        if self.is_large:
            self._complexity_left -= complexity(bytes(text))
        return msgspec.json.decode(text) if self._complexity_left >= 0 else None

    def encoded(self, value: object) -> msgspec.Raw:
        """Encodes another part of the request, in the request's own memory if it is the same."""
        text = msgspec.json.encode(value)
        for start, end in ((0, self._bounds[0]), (self._bounds[-1], len(self._request))):
            found = self._request.find(text[:_SEARCHED_BYTES], start, end)
            if found >= 0 and self._request.startswith(text, found):
                return msgspec.Raw(self._data[found : found + len(text)])
        return msgspec.Raw(text)

    def separate(self, runs: list[object]) -> list[object]:
        """Returns one item for each message, given the messages from `decode_request`."""
        messages: list[object] = []
        for run, (end, is_notable) in zip(runs, self._runs, strict=True):
            if is_notable:
                messages.append(run)
            else:
                indexes = range(len(messages), end)
                messages += [msgspec.Raw(self.text(index, index + 1)) for index in indexes]
        return messages

    def request_with(self, messages: bytes) -> bytes:
        """Returns the request with other messages."""
        return b"".join((self._data[: self._bounds[0]], messages, self._data[self._bounds[-1] :]))

    def decode_request(self) -> tuple[Json, bytes, int]:
        """Returns the body, its decoded part as compact JSON, and the compact size of the rest.

        In the body, each run of messages without notable words is one `msgspec.Raw`.

        Raises:
            msgspec.DecodeError: a number is out of range.
        """
        messages: list[object] = []
        notable: dict[int, memoryview] = {}
        start = 0
        for end, is_notable in self._runs:
            text, start = self.text(start, end), end
            if is_notable:
                notable[len(messages)] = text
            messages.append(msgspec.Raw(text))
        body = msgspec.json.decode(self.request_with(b",".join(notable.values())))
        encoded = msgspec.json.encode(body)
        for index, message in zip(notable, body[self.key], strict=True):
            messages[index] = message
        body[self.key] = messages
        # Each undecoded message counts with a comma, which the first of all does not have.
        return body, encoded, self.undecoded_bytes - (not notable)
