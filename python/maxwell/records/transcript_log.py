"""Transcripts: process logs, in their own directory, with one frame per request to a model.

They are never rotated, because a record stores only how its request differs from an earlier one of
the same *writer*, its *base*. `copies` has the ranges that it repeats; see `transcript_format`.

`TranscriptDecoder` rebuilds each request's bytes, and `RequestParser` turns them into JSON values.
Every request of a conversation repeats the earlier messages, so parsing each in full would take
quadratic time. Instead, a marker stands in for the repeated ones while the rest is parsed.
"""

from __future__ import annotations

import base64
import re
import secrets
from bisect import bisect_right
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict

from maxwell.records.call_list import CallGap
from maxwell.records.log_files import NOTE, FrameDecoder
from maxwell.records.transcript import Exchange
from maxwell.records.transcript_format import (
    BASES_BYTES_MAX,
    BODY_BYTES_MAX,
    NO_BASE,
    TRANSCRIPT_BYTES_MAX,
    Base,
    Bases,
    Content,
    Entry,
    Record,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

TRANSCRIPTS_STREAM: Final = "transcripts"
"""The `stream` of a log request that selects the transcript, and the name of its directory."""
EXPANDED_BYTES_MAX: Final = 8 << 30
"""How much one decoder expands in total: the requests of 4,000 steps that grow to 4 MB."""
DAMAGED: Final = CallGap("the transcript is damaged")
_MISSING_BASE: Final = CallGap("a request is missing, because the one that it continues is")
_CONTENT_BYTES_MAX: Final = 2 * BODY_BYTES_MAX + (1 << 20)
_HELD_BYTES_MAX: Final = 4 * BASES_BYTES_MAX
_WRITERS_MAX: Final = 1_024
"""More than the sandboxes that a job can have at once."""
_RECORD_BYTES_MIN: Final = 8 << 10
"""Counts for the time that even an empty record takes."""
_CONTAINERS_MAX: Final = 2_000_000
"""A body with more brackets stays text, because 64 MiB of empty arrays would take 1.5 GiB."""
_NESTING_MAX: Final = 200
"""Deeper JSON stays text, so that no caller runs out of stack while it walks or encodes a body."""
_ESCAPES: Final = re.compile(
    rb"\\(?:\\|ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|(ud[89a-f][0-9a-f]{2}))", re.IGNORECASE
)
"""Captures half of a surrogate pair, which JavaScript writes when it has cut a text."""
_CONTAINERS: Final = (dict, list)

_decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode
_decode_record: Final = msgspec.msgpack.Decoder(Record).decode
_decode_content: Final = msgspec.msgpack.Decoder(Content).decode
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
            earlier = _NO_HISTORY  # The kept messages are not those that this record has copied.
        count = bisect_right(earlier.ends, record.copies.history_bytes)  # Messages copied whole.
        messages, ends = earlier.messages, earlier.ends
        if earlier is _NO_HISTORY or not record.replaces_base:  # Others still need these lists.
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
        # With A and B known, `{"messages": [A, B, C]}` is parsed as `{"messages": ["MARKER", C]}`.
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
        except LookupError, TypeError, ValueError, RecursionError:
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


class TranscriptDecoder:
    """Decodes the frames of a job's transcripts, which may come from anyone."""

    def __init__(self, *, expanded_bytes_max: int = EXPANDED_BYTES_MAX) -> None:
        self._frames = FrameDecoder()
        self._writers: dict[int, Bases] = {}
        """The most recently used is last."""
        self._requests = RequestParser(body_value)
        self._bytes_left = expanded_bytes_max  # Bounds the work that a crafted transcript causes.
        self._is_stopped = False

    def feed(self, data: bytes) -> Iterator[Exchange | CallGap]:
        """Yields the exchanges that `data` completes."""
        if self._is_stopped:
            return
        for stream, content in self._frames.feed(data):
            self._bytes_left -= _RECORD_BYTES_MIN
            if stream == NOTE:
                yield CallGap(content.decode(errors="replace").strip())
            else:
                yield self._decode(content)
            if self._bytes_left < 0:
                self._is_stopped = True
                yield CallGap("the rest of the transcript is too large to expand")
                return
        if self._frames.pending_bytes > TRANSCRIPT_BYTES_MAX:
            self._is_stopped = True
            yield DAMAGED

    def finish(self) -> list[CallGap]:
        """Returns a gap if the data has ended within a frame."""
        return [DAMAGED] if self._frames.pending_bytes and not self._is_stopped else []

    def _decode(self, frame: bytes) -> Exchange | CallGap:
        try:
            entry = _decode_entry(frame)
            record = _decode_record(entry.record)
            bases = self._bases_of(record.writer)
            base = bases.by_sequence.get(record.base) if record.base else NO_BASE
            if base is None:
                return _MISSING_BASE
            if not record.copies.fit(len(base.request)):
                return DAMAGED
            encoded = self._decompress(record.content, base.dictionary(record.copies))
            content = _decode_content(encoded)
        except ValueError, RecursionError:
            return DAMAGED
        if record.replaces_base:  # Its size is about to change.
            bases.drop(record.base)
        request = base.expand(record, content)
        self._bytes_left -= len(request)
        if max(len(request), len(content.reply)) > BODY_BYTES_MAX:
            return DAMAGED
        bases.add(record, Base.of(request, encoded, content.reply))
        history_start = record.copies.head_bytes + len(content.head)
        return Exchange(
            id=f"{record.writer:x}.{record.sequence}",
            pid=entry.pid,
            is_judge=entry.is_judge,
            sandbox=entry.sandbox,
            request=self._requests.value(record, base.request, request, history_start),
            reply=body_value(content.reply),
            **asdict(content.facts),
        )

    def _bases_of(self, writer: int) -> Bases:
        """Returns a writer's bases, and forgets those of the writers that are too old to keep."""
        writers = self._writers
        bases = writers.pop(writer, None) or Bases()
        held_bytes = sum(other.size_bytes for other in writers.values())
        while len(writers) >= _WRITERS_MAX or held_bytes > _HELD_BYTES_MAX:
            held_bytes -= writers.pop(next(iter(writers))).size_bytes
        writers[writer] = bases
        return bases

    def _decompress(self, data: bytes, dictionary: bytes) -> bytes:
        """Raises `ValueError` unless `data` is one whole frame of a possible size."""
        from compression import zstd

        self._bytes_left -= len(dictionary)
        prefix = zstd.ZstdDict(dictionary, is_raw=True).as_prefix if dictionary else None
        decompressor = zstd.ZstdDecompressor(prefix)
        try:
            content = decompressor.decompress(data, _CONTENT_BYTES_MAX)
        except zstd.ZstdError as error:
            self._bytes_left -= _CONTENT_BYTES_MAX  # It may have expanded that much first.
            raise ValueError(error) from error
        self._bytes_left -= len(content)
        if not decompressor.eof:
            raise ValueError("the record is incomplete or too large")
        return content


def read_transcript(
    chunks: Iterable[bytes], *, expanded_bytes_max: int = EXPANDED_BYTES_MAX
) -> Iterator[Exchange | CallGap]:
    """Yields the exchanges in the frames of one or more transcripts."""
    decoder = TranscriptDecoder(expanded_bytes_max=expanded_bytes_max)
    for chunk in chunks:
        yield from decoder.feed(chunk)
    yield from decoder.finish()


def body_value(body: bytes | bytearray) -> object:
    r"""Returns a body as `Exchange.request` describes it.

    >>> body_value(rb'["\ud83d"]'), body_value(b"Bad Gateway"), body_value(b"\xff"), body_value(b"")
    (['�'], 'Bad Gateway', {'base64': '/w=='}, None)
    """
    if not body:
        return None
    if (brackets := body.count(b"[") + body.count(b"{")) <= _CONTAINERS_MAX:
        with suppress(ValueError, RecursionError):
            value = _decode_json(body)
            if brackets < _NESTING_MAX or not _is_too_deep(value):
                return value
    try:
        return body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}


def _decode_json(body: bytes | bytearray) -> object:
    try:
        return msgspec.json.decode(body)
    except msgspec.DecodeError:
        repaired = _ESCAPES.sub(lambda match: rb"\ufffd" if match[1] else match[0], body)
        return msgspec.json.decode(repaired)


def _is_too_deep(value: object) -> bool:
    level: list[Iterable[Any]] = [[value]]
    for _ in range(_NESTING_MAX):
        nested: list[Any] = [one for items in level for one in items if type(one) in _CONTAINERS]
        if not nested:
            return False
        level = [one.values() if hasattr(one, "values") else one for one in nested]
    return True
