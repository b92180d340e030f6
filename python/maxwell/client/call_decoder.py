"""Decodes the responses that list a job's model calls, and their requests and replies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.transcript import Exchange

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_decode_call: Final = msgspec.json.Decoder(ModelCall | CallGap).decode
_decode_exchange: Final = msgspec.json.Decoder(Exchange | CallGap).decode


class RecordDecoder[T]:
    """Decodes JSON lines into records, and passes the reason for each gap to `on_gap`."""

    def __init__(
        self, decode: Callable[[bytearray], T | CallGap], on_gap: Callable[[str], object]
    ) -> None:
        self._decode = decode
        self._on_gap = on_gap
        self._partial = bytearray()

    def feed(self, data: bytes) -> Iterator[T]:
        """Yields the records that `data` completes. A line can have many megabytes."""
        *endings, rest = data.split(b"\n")
        for ending in endings:
            item = self._decode(self._partial + ending)
            self._partial.clear()
            if isinstance(item, CallGap):
                self._on_gap(item.reason)
            else:
                yield item
        self._partial += rest


def call_decoder(on_gap: Callable[[str], object]) -> RecordDecoder[ModelCall]:
    return RecordDecoder[ModelCall](
        _decode_call, lambda reason: on_gap(f"some model calls may be missing: {reason}")
    )


def exchange_decoder(on_gap: Callable[[str], object]) -> RecordDecoder[Exchange]:
    return RecordDecoder[Exchange](_decode_exchange, on_gap)
