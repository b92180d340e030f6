"""Parses the requests of a transcript, and in each only the messages that its base did not have.

Every request of a conversation repeats the earlier messages, so parsing each in full would take
quadratic time. Instead, a marker stands in for the repeated ones while the rest is parsed.
"""

from __future__ import annotations

import re
import secrets
from bisect import bisect_right
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.records.transcript_format import Record

KEPT_BYTES_MAX: Final = 8 << 20
"""The total size of the requests whose messages are kept. Objects take up to 25 times as much."""
KEPT_MAX: Final = 256
_LIST_START: Final = re.compile(rb'"(\w+)"\s*:\s*\[')
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_items: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode


class _History(NamedTuple):
    """The messages of a request. `ends` has their offsets from `start`, where their key is."""

    request: bytearray
    size_bytes: int
    """That of the request, until the next one reuses its memory."""
    start: int
    messages: list[Any]
    ends: list[int]


_NO_HISTORY: Final = _History(bytearray(), 0, 0, [], [])


class RequestParser:
    """Returns what `parse` would, except that requests share the messages that they repeat."""

    def __init__(self, parse: Callable[[bytes | bytearray], Any]) -> None:
        self._parse = parse
        self._marker = secrets.token_hex(16)
        self._kept: dict[tuple[int, int], _History] = {}
        """By writer and sequence, oldest first."""
        self._kept_bytes = 0

    def value(
        self, record: Record, base: bytes | bytearray, request: bytearray, history_start: int
    ) -> object:
        """Parses the request of a record, whose base is the request `base`."""
        earlier = self._kept.get((record.writer, record.base), _NO_HISTORY)
        if record.replaces_base:
            self._drop((record.writer, record.base))
        if earlier.request is not base or earlier.start != record.copies.history_start:
            earlier = _NO_HISTORY
        count = bisect_right(earlier.ends, record.copies.history_bytes)
        messages, ends = earlier.messages, earlier.ends
        if earlier is _NO_HISTORY or not record.replaces_base:
            messages, ends = messages.copy(), ends.copy()
        del messages[count:], ends[count:]
        history = _History(request, len(request), history_start, messages, ends)
        if len(request) > KEPT_BYTES_MAX or (value := self._complete(history)) is None:
            return self._parse(request)
        self._keep((record.writer, record.sequence), history)
        return value

    def _complete(self, history: _History) -> object:
        """Adds the remaining messages, and returns the request; None if it has another form."""
        request, start = history.request, history.start
        if (opening := _LIST_START.match(request, start)) is None:
            return None
        key, known_end = opening[1].decode(), opening.end()
        head = b'%b"%b"' % (request[:known_end], self._marker.encode())
        if history.ends:
            known_end = start + history.ends[-1]
        else:
            head += b","
        short = head + request[known_end:]
        try:
            value = self._parse(short)
            if value[key][0] != self._marker:
                return None
            items = _decode_items(_decode_fields(short)[key])
        except (LookupError, TypeError, ValueError, RecursionError):
            return None
        for item in map(bytes, items[1:]):  # Only a comma and white space precede each.
            known_end = request.index(item, known_end) + len(item)
            history.ends.append(known_end - start)
        history.messages.extend(value[key][1:])
        value[key] = history.messages.copy()
        return value

    def _keep(self, key: tuple[int, int], history: _History) -> None:
        self._drop(key)
        self._kept[key] = history
        self._kept_bytes += history.size_bytes
        while self._kept_bytes > KEPT_BYTES_MAX or len(self._kept) > KEPT_MAX:
            self._drop(next(iter(self._kept)))

    def _drop(self, key: tuple[int, int]) -> None:
        self._kept_bytes -= self._kept.pop(key, _NO_HISTORY).size_bytes
