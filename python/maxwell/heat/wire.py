"""Plaintext packet format: a 24-byte header and a payload, at most 1,124 bytes in total.

Header (little-endian): `version u8 · kind u8 · count u8 · flags u8 · sender u64 · boot u32 · seq
u32 · nodes u32`. Parsing never raises on untrusted input; receivers count and drop malformed
packets.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

VERSION: Final = 1
HEADER: Final = Struct("<BBBBQIII")
HEADER_BYTES: Final = 24
PACKET_BYTES_MAX: Final = 1_124
"""Keeps datagrams under 1,200 bytes with encryption (40) and UDP/IPv4 headers (28)."""
SIGNATURE_BYTES: Final = 64

assert HEADER.size == HEADER_BYTES, "header size does not match the wire format"


class Kind(IntEnum):
    """The packet type."""

    HEAT = 1
    """Up to eight entries; see `gossip_entry`."""
    DISTRESS = 2  # Alerts about overheating nodes and failing zones.
    OFFER = 3  # Spare power that is reserved for an overheating peer.
    RESERVE = 4  # A request to reserve a process's power, which GRANT or REFUSE answers.
    GRANT = 5
    REFUSE = 6
    WHO = 10
    """A request for public keys: a list of u64 node IDs."""
    KEY = 11
    SHARE = 12
    """A push-sum share, used only by the simulator's comparison policy."""
    PROOF = 13
    """Proof that a node signed two different thermal reports with the same sequence number."""
    WITNESS = 14  # An accusation that a peer misreports its power.
    HANDOVER = 15
    """A request to accept a process against an existing reservation."""
    TAKEN = 16
    """The answer to HANDOVER. Its `deal` is 1 if the process is accepted, and otherwise 0."""


SIGNED_KINDS: Final = frozenset(
    {
        Kind.OFFER,
        Kind.RESERVE,
        Kind.GRANT,
        Kind.REFUSE,
        Kind.WITNESS,
        Kind.HANDOVER,
        Kind.TAKEN,
    }
)
"""Kinds whose packet ends in the sender's signature over everything before it."""
RETIRED_KINDS: Final = range(7, 10)
"""The probes that nodes of 0.6.0 send. They need no answer."""


class Header(NamedTuple):
    """The 24-byte packet header."""

    version: int
    kind: int
    entries: int
    flags: int
    sender: int
    boot: int
    seq: int
    nodes: int


DEAL: Final = Struct("<QQHhI")
"""OFFER to REFUSE, HANDOVER, TAKEN: other party u64, process u64, watts u16, ln p i16, deal u32."""
SHARE: Final = Struct("<dd")
WITNESS: Final = Struct("<QH")
"""WITNESS: accused node u64, power discrepancy in watts u16."""


_KIND_MIN: Final = int(Kind.HEAT)
_KIND_MAX: Final = int(Kind.TAKEN)


class ReservationMessage(NamedTuple):
    """The payload of reservation and handover packets."""

    other: int  # The recipient.
    process: int
    watts: int
    ln_price_milli: int
    deal: int  # The ID of the reservation on the node that takes the process.


def parse_header(data: bytes) -> Header | None:
    """Parses a packet header; returns None for an invalid size, version or kind."""
    if not HEADER_BYTES <= len(data) <= PACKET_BYTES_MAX:
        return None
    if data[0] != VERSION or not _KIND_MIN <= data[1] <= _KIND_MAX:
        return None
    return Header._make(HEADER.unpack_from(data))
