"""Encodes each model request as its difference from an earlier one, its *base*.

A request is a *head*, its *history* of messages and a *tail*. It copies the start of the base's
head, the start of its history and the end of its body. `transcript_format` has the stored form.
"""

from __future__ import annotations

import secrets
from compression import zstd
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.records.transcript_format import (
    BASES_MAX,
    NO_BASE,
    Base,
    Bases,
    Content,
    Copies,
    Record,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.records.transcript_format import Facts

_FRAMING_BYTES: Final = 64
"""More than the start that any two messages have in common, such as their role."""
_SHORT_BYTES: Final = 2_048
_SHORT_BASES_MAX: Final = 16
"""A short request has little to save, so it is compared with only the latest ones."""
_encode: Final = msgspec.msgpack.Encoder().encode


class _Layout(NamedTuple):
    """Where a base's messages start, and how much of them it had copied itself."""

    history_start: int = 0
    copied_bytes: int = 0


class Difference(NamedTuple):
    """A request, and what it shares with the earlier one that is most like it."""

    request: bytes
    history_start: int
    base: int
    copies: Copies

    def new_parts(self, margin: int = 0) -> Iterator[bytes]:
        """Yields the two parts that are not copied, with `margin` more bytes on each side."""
        middle_start = self.history_start + self.copies.history_bytes
        middle_end = len(self.request) - self.copies.tail_bytes
        yield self.request[max(0, self.copies.head_bytes - margin) : self.history_start + margin]
        yield self.request[max(0, middle_start - margin) : middle_end + margin]


class TranscriptEncoder:
    """Encodes one sequence of records, each of which may need the earlier ones.

    Attributes:
        sequence: the number of the latest record. It may be raised.
    """

    def __init__(self, writer: int | None = None) -> None:
        self._writer = secrets.randbits(64) if writer is None else writer
        self.sequence = 0
        self._layouts: dict[int, _Layout] = {}
        self.bases: Final = Bases()

    def compare(self, request: bytes, history_key: str) -> Difference:
        """Finds the request whose messages begin most like these; the latest if several do."""
        # The history starts at its key in the JSON, such as `"messages"`.
        start = max(0, request.find(f'"{history_key}"'.encode())) if history_key else 0
        best, history_bytes = 0, 0  # The best base's sequence so far, and the bytes that it shares.
        count_max = _SHORT_BASES_MAX if len(request) < _SHORT_BYTES else None
        for sequence, base in islice(reversed(self.bases.by_sequence.items()), count_max):
            base_start = self._layouts[sequence].history_start
            ours, theirs = start + history_bytes, base_start + history_bytes
            if best and request[ours : ours + 1] != base.request[theirs : theirs + 1]:
                continue  # It cannot share more than the best so far.
            history = memoryview(base.request)[base_start:]
            if request.startswith(history[:history_bytes], start):
                more_bytes = _common_start(request, ours, history[history_bytes:])
                if more_bytes or not best:
                    best, history_bytes = sequence, history_bytes + more_bytes
        if not best:
            return Difference(request, start, 0, Copies())
        earlier = memoryview(self.bases.by_sequence[best].request)
        base_start = self._layouts[best].history_start
        head_bytes = _common_start(request, 0, earlier[: min(start, base_start)])
        rest = earlier[base_start + history_bytes :]
        tail_bytes = min(_common_end(request, rest), len(request) - start - history_bytes)
        copies = Copies(head_bytes, base_start, history_bytes, tail_bytes)
        return Difference(request, start, best, copies)

    def encode(self, difference: Difference, reply: bytes, facts: Facts) -> bytes:
        """Returns a `Record`. `difference` must come from the latest call of `compare`."""
        base, copies = self.bases.by_sequence.get(difference.base, NO_BASE), difference.copies
        head, middle = difference.new_parts()
        content = _encode(Content(head, middle, reply, facts))
        dictionary = base.dictionary(copies)
        prefix = zstd.ZstdDict(dictionary, is_raw=True).as_prefix if dictionary else None
        self.sequence += 1
        record = Record(
            writer=self._writer,
            sequence=self.sequence,
            base=difference.base,
            replaces_base=bool(difference.base) and self._continues(difference),
            copies=copies,
            content=zstd.compress(content, zstd_dict=prefix),
        )
        self.bases.add(record, Base.of(difference.request, content, reply))
        self._layouts[record.sequence] = _Layout(difference.history_start, copies.history_bytes)
        if len(self._layouts) > 2 * BASES_MAX:
            self._layouts = {kept: self._layouts[kept] for kept in self.bases.by_sequence}
        return _encode(record)

    def _continues(self, difference: Difference) -> bool:
        """Returns whether a request is its base's next step, and so makes the base useless.

        A next step copies more messages from its base than that base had copied from its own. The
        start of another conversation copies no more than that.
        """
        copies, base = difference.copies, self.bases.by_sequence[difference.base]
        # `lost_bytes` of the base's messages or tail are not in the new request.
        lost_bytes = len(base.request) - copies.history_end - copies.tail_bytes
        gained_bytes = copies.history_bytes - self._layouts[difference.base].copied_bytes
        is_next_step = gained_bytes > _FRAMING_BYTES and lost_bytes <= copies.history_bytes
        return is_next_step or not lost_bytes


def _common_start(data: bytes, start: int, other: memoryview) -> int:
    """Returns how many bytes at `start` equal the first of `other`."""
    return _longest(len(other), lambda low, high: data.startswith(other[low:high], start + low))


def _common_end(data: bytes, other: memoryview) -> int:
    """Returns how many bytes at the end of `data` equal the last of `other`."""
    size = len(other)
    return _longest(
        min(size, len(data)),
        lambda low, high: data.endswith(other[size - high : size - low], 0, len(data) - low),
    )


def _longest(limit: int, is_equal: Callable[[int, int], bool]) -> int:
    """Bisects for the length of a match, comparing each byte about once."""
    low, high = 0, limit
    while low < high:
        middle = (low + high + 1) // 2
        if is_equal(low, middle):
            low = middle
        else:
            high = middle - 1
    return low
