"""Transcripts: process logs, in their own directory, with one frame per request to a model.

They are never rotated, because later frames refer to earlier ones; see `transcript_format`.
"""

from __future__ import annotations

import base64
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import asdict

from maxwell.records.call_list import CallGap
from maxwell.records.log_files import NOTE, FrameDecoder
from maxwell.records.request_parser import RequestParser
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
    from collections.abc import Iterable, Iterator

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


class TranscriptDecoder:
    """Decodes the frames of a job's transcripts, which may come from anyone."""

    def __init__(self, *, expanded_bytes_max: int = EXPANDED_BYTES_MAX) -> None:
        self._frames = FrameDecoder()
        self._writers: dict[int, Bases] = {}
        """The most recently used is last."""
        self._requests = RequestParser(body_value)
        self._bytes_left = expanded_bytes_max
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
        except (ValueError, RecursionError):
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
        from maxwell.util.zstd import zstd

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
