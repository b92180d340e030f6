"""Decodes the responses that list a job's model calls, and their requests and replies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.transcript import Exchange

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_decoder: Final[msgspec.json.Decoder[ModelCall | CallGap]] = msgspec.json.Decoder(
    ModelCall | CallGap
)
_exchange_decoder: Final[msgspec.json.Decoder[Exchange | CallGap]] = msgspec.json.Decoder(
    Exchange | CallGap
)


class ExchangeDecoder:
    """Decodes JSON lines into exchanges, and passes the reason for each gap to `on_gap`."""

    def __init__(self, on_gap: Callable[[str], object]) -> None:
        self._on_gap = on_gap
        self._partial = bytearray()

    def feed(self, data: bytes) -> Iterator[Exchange]:
        """Yields the exchanges that `data` completes. A line can have many megabytes."""
        *endings, rest = data.split(b"\n")
        for ending in endings:
            item = _exchange_decoder.decode(self._partial + ending)
            self._partial.clear()
            if isinstance(item, CallGap):
                self._on_gap(item.reason)
            else:
                yield item
        self._partial += rest


class CallDecoder:
    """Decodes JSON lines into calls, and passes a message about each gap to `on_gap`."""

    def __init__(self, on_gap: Callable[[str], object]) -> None:
        self._on_gap = on_gap
        self._partial = b""

    def feed(self, data: bytes) -> Iterator[ModelCall]:
        """Yields the calls that `data` completes."""
        *lines, self._partial = (self._partial + data).split(b"\n")
        for item in map(_decoder.decode, lines):
            if isinstance(item, CallGap):
                self._on_gap(f"some model calls may be missing: {item.reason}")
            else:
                yield item
