"""Decodes the response that lists a job's model calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.call_list import CallGap, ModelCall

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_decoder: Final[msgspec.json.Decoder[ModelCall | CallGap]] = msgspec.json.Decoder(
    ModelCall | CallGap
)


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
