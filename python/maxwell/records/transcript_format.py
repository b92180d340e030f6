"""The stored form of a transcript, which a gateway worker encodes and any reader decodes.

A record copies three ranges from an earlier request, its *base*: the beginning of the body, the
beginning of the messages, and the end of the body. The rest of the request and the reply are
compressed with the rest of the base and its reply as a dictionary. So neither a moved cache marker
nor a reply that comes back in the next request is stored twice.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec

from maxwell.records.model_bill import RequestChange

TRANSCRIPT_BYTES_MAX: Final = 64 << 20
"""Size limit of an attempt's transcript, as stored."""
BODY_BYTES_MAX: Final = 64 << 20
"""Size limit of a request or a reply, which is also the gateway's."""
BASES_MAX: Final = 256
"""The conversations that a job can interleave before their beginnings are stored again."""
BASES_BYTES_MAX: Final = 64 << 20
_CONTEXT_BYTES_MAX: Final = 1 << 20
_OVERLAP_BYTES: Final = 512
"""The last copied messages join the dictionary, because the next ones have the same form."""
_Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
"""A replay counts these against its limits, although anyone may have written them."""


class Facts(msgspec.Struct, frozen=True, array_like=True):
    """The fields of an `Exchange` that a worker knows, apart from the bodies."""

    provider: str
    model: str
    path: str
    status: int = 0
    is_streamed: bool = False
    refused: bool = False
    is_cut_off: bool = False
    is_withheld: bool = False
    error: str = ""
    conversation: int = 0
    started_unix_ns: int = 0
    number: int = 0
    cost_microusd: _Amount = 0
    energy_uj: _Amount = 0
    sent_unix_ns: int = 0
    duration_ns: _Amount = 0
    is_reusable: bool = False
    is_reused: bool = False
    is_given_up: bool = False
    truncated: bool = False
    changes: tuple[RequestChange, ...] = ()
    directories: tuple[str, ...] = ()
    difference: str = ""
    server: str = ""


class Copies(msgspec.Struct, frozen=True, array_like=True):
    """The ranges of a base that a request repeats."""

    head_bytes: int = 0
    history_start: int = 0
    history_bytes: int = 0
    tail_bytes: int = 0

    @property
    def history_end(self) -> int:
        return self.history_start + self.history_bytes

    def fit(self, size_bytes: int) -> bool:
        """Returns whether the ranges lie in order within a base of some size."""
        if min(self.head_bytes, self.history_bytes, self.tail_bytes) < 0:
            return False
        is_ordered = self.head_bytes <= self.history_start
        return is_ordered and self.history_end + self.tail_bytes <= size_bytes


class Content(msgspec.Struct, frozen=True, array_like=True):
    """The compressed part of a record."""

    head: bytes
    """The request's bytes between the copied head and the messages."""
    middle: bytes
    """Those between the copied messages and the copied tail."""
    reply: bytes
    facts: Facts


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One exchange."""

    writer: int
    """A random ID of the encoder. A judge, a sandbox and a restarted worker each have their own."""
    sequence: int
    """Counts the writer's records, from 1."""
    base: int
    """The `sequence` of the base; 0 if there is none."""
    replaces_base: bool
    copies: Copies
    content: bytes


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """The content of a transcript's log frame: an encoded `Record`, and who made its call."""

    pid: int
    is_judge: bool
    sandbox: str
    record: bytes


class Base(NamedTuple):
    """A request that later records may refer to."""

    request: bytes | bytearray
    context: bytes
    """The end of its encoded `Content`, which has its reply."""

    @classmethod
    def of(cls, request: bytes | bytearray, content: bytes, reply: bytes) -> Base:
        return cls(request, content[-min(len(reply) + _OVERLAP_BYTES, _CONTEXT_BYTES_MAX) :])

    @property
    def size_bytes(self) -> int:
        return len(self.request) + len(self.context)

    def dictionary(self, copies: Copies) -> bytes:
        """Returns the text that a record with these copies is compressed against."""
        request = memoryview(self.request)
        start = max(copies.history_start, copies.history_end - _OVERLAP_BYTES)
        head = request[copies.head_bytes : copies.history_start]
        return b"".join((head, request[start : len(request) - copies.tail_bytes], self.context))

    def expand(self, record: Record, content: Content) -> bytearray:
        """Returns the request of a record that has this base, whose memory it reuses if it can."""
        request, copies = self.request, record.copies
        if not (record.replaces_base and isinstance(request, bytearray)):
            request = bytearray(request)
        request[copies.history_end : len(request) - copies.tail_bytes] = content.middle
        request[copies.head_bytes : copies.history_start] = content.head
        return request


NO_BASE: Final = Base(b"", b"")


class Bases:
    """A writer's recent requests by their `sequence`, oldest first.

    The encoder and the decoder add the same ones, and only the encoder may drop further ones, so
    the decoder has every base that a record names.
    """

    def __init__(self) -> None:
        self.by_sequence: Final[dict[int, Base]] = {}
        self.size_bytes = 0

    def add(self, record: Record, base: Base) -> None:
        """Keeps the request of a record, and drops the oldest ones beyond the limits."""
        if record.replaces_base:
            self.drop(record.base)
        self.drop(record.sequence)
        self.by_sequence[record.sequence] = base
        self.size_bytes += base.size_bytes
        self.shrink(BASES_BYTES_MAX)

    def shrink(self, bytes_max: int) -> None:
        """Drops the oldest requests until the rest fit."""
        while self.by_sequence and (
            self.size_bytes > bytes_max or len(self.by_sequence) > BASES_MAX
        ):
            self.drop(next(iter(self.by_sequence)))

    def drop(self, sequence: int) -> None:
        self.size_bytes -= self.by_sequence.pop(sequence, NO_BASE).size_bytes
