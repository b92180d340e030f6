"""Wire format of a gossip entry: a node's self-signed, 54-byte thermal report.

The version 1 layout is fixed (little-endian)::

    version u8 · state u8 · zone u16 · node u64 · boot u32 · seq u32 · t_ms u48 · T i16 · T̂ i16
    T_in i16 · P u16 · P_meter u16 · headroom u16 · ln p i16 · R̂ u16 · wanted u16 · offer u16
    prev u64

On the wire an entry is body (54) + signature (64) + age (2) = 120 bytes. Units are 0.01 °C for
temperatures, watts for power, 0.001 for `ln p`, 0.1 mK/W for R̂ and 10 ms for age. The age is
not signed: each relay adds the time for which it held the entry, so no remote clock is trusted. A
node's entries are ordered by (boot, seq) only. Nodes that run real jobs use 10 mW in place of 1 W.
"""

from __future__ import annotations

import hashlib
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

VERSION: Final = 1
BODY: Final = Struct("<BBHQIIIHhhhHHHhHHHQ")
IDENTITY: Final = Struct("<BBHQII")
"""The first 20 bytes of a report. Its fields `[3:]` are (node, boot, seq), which identify it."""
AGE: Final = Struct("<H")
BODY_BYTES: Final = 54
SIGNATURE_BYTES: Final = 64
SIGNED_BYTES: Final = BODY_BYTES + SIGNATURE_BYTES
ENTRY_BYTES: Final = SIGNED_BYTES + 2
LN_PRICE_CLOSED: Final = 32_767
"""Encoding of the infinite price of a node that accepts no work."""
CENTI_C_MIN: Final = -5_000
CENTI_C_MAX: Final = 20_000
AGE_UNIT_MS: Final = 10
AGE_MAX: Final = 65_535

assert BODY.size == BODY_BYTES, "report size does not match the wire format"


class State(IntEnum):
    """A node's thermal state. The values are part of the wire format."""

    OK = 0
    WARM = 1
    DISTRESS = 2
    DRAINING = 3
    ASLEEP = 4
    ALARM = 5
    """Marks the entry as a zone alarm raised by its author; not an actual node state."""


class Entry(NamedTuple):
    """A node's thermal report, in the integer units of the wire format."""

    version: int
    state: int
    zone: int
    node: int
    boot: int
    seq: int
    t_ms_low: int
    t_ms_high: int
    t_cc: int  # The temperature, in 0.01 °C.
    t_hat_cc: int  # The predicted temperature.
    t_in_cc: int  # The temperature of the inlet air.
    power_w: int
    meter_w: int
    headroom_w: int
    ln_price_milli: int
    resistance: int
    wanted_w: int  # The load that the node needs to shed.
    offer_w: int  # The power that it has reserved for peers.
    prev: int  # The `entry_hash` of its previous report.

    @property
    def ln_price(self) -> float:
        """The energy price as ln(price / cost); infinite if the node accepts no work."""
        raw = self.ln_price_milli
        return float("inf") if raw == LN_PRICE_CLOSED else raw / 1_000

    def pack(self) -> bytes:
        """Returns the 54 bytes that are signed."""
        return BODY.pack(*self)


def make_entry(
    *,
    state: int,
    zone: int,
    node: int,
    boot: int,
    seq: int,
    t_ms: int,
    t_c: float,
    t_hat_c: float,
    t_in_c: float,
    power_w: float,
    meter_w: float,
    headroom_w: float,
    ln_price: float,
    resistance_k_per_w: float,
    wanted_w: float,
    offer_w: float,
    prev: int,
) -> Entry:
    """Builds a thermal report, rounding and clamping each metric to its wire field."""
    closed = ln_price >= LN_PRICE_CLOSED / 1_000
    return Entry(
        VERSION,
        state,
        zone,
        node,
        boot,
        seq,
        t_ms & 0xFFFFFFFF,
        (t_ms >> 32) & 0xFFFF,
        _clamp(t_c * 100, CENTI_C_MIN, CENTI_C_MAX),
        _clamp(t_hat_c * 100, CENTI_C_MIN, CENTI_C_MAX),
        _clamp(t_in_c * 100, CENTI_C_MIN, CENTI_C_MAX),
        _clamp(power_w, 0, 65_535),
        _clamp(meter_w, 0, 65_535),
        _clamp(headroom_w, 0, 65_535),
        LN_PRICE_CLOSED if closed else _clamp(ln_price * 1_000, -32_768, 32_766),
        _clamp(resistance_k_per_w * 10_000, 0, 65_535),
        _clamp(wanted_w, 0, 65_535),
        _clamp(offer_w, 0, 65_535),
        prev,
    )


def _clamp(value: float, low: int, high: int) -> int:
    return low if value <= low else high if value >= high else round(value)


def plausible(entry: Entry) -> bool:
    """Returns whether a thermal report's version, state and temperatures are valid."""
    return (
        entry.version == VERSION
        and entry.state <= State.ALARM
        and CENTI_C_MIN <= entry.t_cc <= CENTI_C_MAX
        and CENTI_C_MIN <= entry.t_hat_cc <= CENTI_C_MAX
        and CENTI_C_MIN <= entry.t_in_cc <= CENTI_C_MAX
    )


def entry_hash(body: bytes) -> int:
    """Returns a thermal report's 64-bit BLAKE2b hash, which the node's next report includes."""
    return int.from_bytes(hashlib.blake2b(body, digest_size=8).digest(), "little")
