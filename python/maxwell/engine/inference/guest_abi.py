"""Binary layout of inference messages in guest memory. All fields are little-endian.

The guest-side definitions are in `guests/sdk/inference.h`.

- Order: u32 number, u32 tier (0, 1, 3, 4), u32 batch size, u32 input length, u64 price in credits,
  u64 ns until expiry, 32-byte model digest, 32-byte buyer nonce, then the input.
- `infer` response, also the `deliver` payload for tiers other than T1: u32 output length, u32 claim
  length, u32 proof length, u32 zero, then the output, claim and proof.
- `deliver` payload at tier T1: the accumulators as i64.
- `deliver` response: u64 credits paid, then the output.

Lengths are in bytes.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.proofs.signed_claims import CLAIM_BYTES_MAX
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from maxwell.engine.inference.orders import IssuedOrder

_ORDER: Final = struct.Struct("<IIIIQQ32s32s")
ORDER_HEAD_BYTES: Final = _ORDER.size
_RESPONSE: Final = struct.Struct("<IIII")
_PAID: Final = struct.Struct("<Q")
PROOF_BYTES_MAX: Final = 2 << 20
CALL_BYTES_MAX: Final = 16 << 20
"""Size limit for an input, order, response or delivery. Each must fit in one 64 MiB IPC frame.

A proof within a delivery is limited to `PROOF_BYTES_MAX`; the largest documented one is 0.9 MB.
"""
TIER_NUMBERS: Final = {
    Tier.HOST: 0,
    Tier.SECRET_VECTOR: 1,
    Tier.AUDITED: 2,
    Tier.SUCCINCT: 3,
    Tier.ZERO_KNOWLEDGE: 4,
}


class Delivery(msgspec.Struct, frozen=True, kw_only=True):
    """A claim submitted by a guest, with its output and proof."""

    output: bytes
    claim: bytes
    proof: bytes


class OrderMessage(msgspec.Struct, frozen=True):
    """An order as a guest receives it. The digest and the nonce are hexadecimal."""

    order: int
    tier: int
    batch: int
    price_credits: int
    expires_in_ns: int
    model: str
    buyer_nonce: str
    input: bytes


def pack_order(issued: IssuedOrder, *, left_ns: int) -> bytes:
    """Encodes an inference order in the binary layout that a Wasm workload reads."""
    # Only commands take orders for replies, and they receive the tokens as JSON.
    data = issued.input if issued.reply is None else b""
    return (
        _ORDER.pack(
            issued.number,
            TIER_NUMBERS[issued.tier],
            issued.batch,
            len(data),
            issued.price_credits,
            left_ns,
            issued.order.model_digest,
            issued.order.buyer_nonce,
        )
        + data
    )


def parse_order(data: bytes) -> OrderMessage:
    """Decodes the result of `pack_order`."""
    number, tier, batch, _, price, left_ns, digest, nonce = _ORDER.unpack_from(data)
    return OrderMessage(
        number, tier, batch, price, left_ns, digest.hex(), nonce.hex(), data[_ORDER.size :]
    )


def pack_response(*, output: bytes, claim: bytes, proof: bytes) -> bytes:
    """Encodes the response to `infer`."""
    return _RESPONSE.pack(len(output), len(claim), len(proof), 0) + output + claim + proof


def parse_delivery(data: bytes, *, is_trusted: bool = False) -> Delivery | None:
    """Parses a `deliver` payload; returns None if it is malformed.

    `is_trusted` lifts the size limits, for an `infer` response that the node produced.
    """
    if len(data) < _RESPONSE.size:
        return None
    output, claim, proof, zero = _RESPONSE.unpack_from(data)
    if zero or (not is_trusted and (claim > CLAIM_BYTES_MAX or proof > PROOF_BYTES_MAX)):
        return None
    if len(data) != _RESPONSE.size + output + claim + proof:
        return None
    begin = _RESPONSE.size
    return Delivery(
        output=data[begin : begin + output],
        claim=data[begin + output : begin + output + claim],
        proof=data[begin + output + claim :],
    )


def pack_paid(credits: int, output: bytes) -> bytes:
    """Encodes the response to a Wasm `deliver` call: the credits paid, then the model output."""
    return _PAID.pack(credits) + output


def parse_paid(data: bytes) -> tuple[int, bytes]:
    """Decodes the result of `pack_paid`."""
    return _PAID.unpack_from(data)[0], data[_PAID.size :]


def delivery_bytes_max(*, output_cells: int, sums: int, batch: int) -> int:
    """Returns the maximum `deliver` payload size for a batch."""
    claim = _RESPONSE.size + 2 * output_cells * batch + CLAIM_BYTES_MAX + PROOF_BYTES_MAX
    return max(claim, 8 * sums * batch)
