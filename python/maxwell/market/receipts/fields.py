"""The receipt schema: components and their fields, each with a permanent integer key.

A receipt maps component keys to maps from field key to value. To add a field or component, register
it here with the next free key and document it in docs/reference/receipts.md. Readers ignore unknown
keys, so additions need no version change. Never reuse a key.

Components 16 to 25 are in use.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

Kind = Literal["grows", "now", "text"]
"""The type of a field: a monotonic counter (`grows`), a gauge (`now`) or a string (`text`)."""

FIRST_COMPONENT: Final = 16
"""The lowest component key. Lower keys hold the process identity and chain position."""


class Field(msgspec.Struct, frozen=True):
    """The definition of one receipt field."""

    key: int
    name: str
    unit: str
    kind: Kind = "grows"


class Component(msgspec.Struct, frozen=True):
    """A named group of receipt fields."""

    key: int
    name: str
    fields: tuple[Field, ...]

    def key_of(self, name: str) -> int:
        return _KEYS[self.key][name]


METERS: Final = Component(
    16,
    "meters",
    (
        Field(1, "fuel", "fuel"),
        Field(2, "cpu_ns", "ns"),
        Field(3, "host_bytes", "bytes"),
        Field(4, "host_calls", "calls"),
        Field(5, "slices", "slices"),
        Field(6, "memory_byte_seconds", "byte-seconds"),
        Field(7, "memory_bytes", "bytes", "now"),
        Field(8, "memory_bytes_max", "bytes"),
        Field(9, "results", "results"),
    ),
)

CREDITS: Final = Component(
    17,
    "credits",
    (
        Field(1, "leased", "credits"),
        Field(2, "rewards", "credits"),
        Field(3, "received", "credits"),
        Field(4, "admission", "credits"),
        Field(5, "burned", "credits"),
        Field(6, "premium", "credits"),
        Field(7, "rent", "credits"),
        Field(8, "tax", "credits"),
        Field(9, "sent", "credits"),
        Field(10, "returned", "credits"),
        Field(11, "balance", "credits", "now"),
        Field(12, "escrow", "credits", "now"),
        Field(13, "bond", "credits", "now"),
        Field(14, "rent_unpaid", "credits"),
        Field(15, "request_credits", "credits"),
        Field(16, "stake_lost_credits", "credits"),
        Field(17, "tax_unpaid", "credits"),
    ),
)

ENERGY: Final = Component(
    18,
    "energy",
    (
        Field(1, "energy_uj", "uJ"),
        Field(2, "uncollected_uj", "uJ"),
        Field(3, "interval_uj", "uJ", "now"),
        Field(4, "provenance", "", "text"),
    ),
)

PRICES: Final = Component(
    19,
    "prices",
    (
        Field(1, "bid_ppm", "ppm", "now"),
        Field(2, "price_ppm", "ppm", "now"),
    ),
)

ERASURE: Final = Component(
    20,
    "erasure",
    (
        Field(0, "at_end_bits", "bits"),
        Field(1, "freed_bits", "bits"),
        Field(2, "discarded_bits", "bits"),
    ),
)
"""Memory bits erased, by cause: process exit, instrumented allocator frees and `discard` calls."""

INFORMATION: Final = Component(
    21,
    "information",
    (
        Field(1, "gained_q32", "2^-32 bit", "now"),
        Field(2, "lost_q32", "2^-32 bit", "now"),
        Field(3, "beliefs", "outcomes"),
        Field(4, "beliefs_refused", "beliefs"),
        Field(5, "information_credits", "credits"),
    ),
)
"""Verified information. The net score is `gained_q32 - lost_q32`; one of the two is always 0."""

OUTBOUND: Final = Component(22, "outbound", (Field(1, "requests_settled", "requests"),))
"""The count of settled outbound requests. Their cost is in the `credits` component."""

INFERENCE: Final = Component(
    23,
    "inference",
    (
        Field(1, "inferences", "inferences"),
        Field(2, "macs", "multiplications"),
        Field(3, "inference_uj", "uJ"),
        Field(4, "proof_uj", "uJ"),
        Field(5, "claims_paid", "claims"),
        Field(6, "claims_refused", "claims"),
    ),
)
"""Inference and proof work done by the host. Its energy is included in `energy_uj`."""

REPLIES: Final = Component(
    24,
    "replies",
    (
        Field(1, "proved", "replies"),
        Field(2, "audited", "replies"),
        Field(3, "audit_probability_ppm", "ppm", "now"),
        Field(4, "failed_audits", "replies"),
    ),
)
"""The fields of a `ReplyRecord`. A receipt has this component only if the process has one."""

GPU: Final = Component(
    25,
    "gpu",
    (
        Field(1, "gpu_cards", "", "text"),
        Field(2, "gpu_energy_uj", "uJ", "now"),
        Field(3, "gpu_estimated_uj", "uJ", "now"),
        Field(4, "gpu_interval_uj", "uJ", "now"),
        Field(5, "gpu_reserve_uj", "uJ", "now"),
        Field(6, "gpu_gaps", "gaps", "now"),
        Field(7, "gpu_shared_cards", "cards", "now"),
    ),
)
"""The fields of a `GpuBill`, if the process has one. A crash can lose the last unpaid reading."""

COMPONENTS: Final = (METERS, CREDITS, ENERGY, PRICES, ERASURE, INFORMATION, OUTBOUND, INFERENCE)
"""The components that every receipt has."""
BY_KEY: Final = {component.key: component for component in (*COMPONENTS, REPLIES, GPU)}
_KEYS: Final = {
    key: {field.name: field.key for field in component.fields} for key, component in BY_KEY.items()
}

PAID_IN: Final = ("leased", "rewards", "received")
PAID_OUT: Final = (
    "admission", "burned", "premium", "rent", "tax", "sent", "returned", "balance",
    "request_credits", "stake_lost_credits",
)  # fmt: skip
"""Credit fields whose sum must equal the sum of the `PAID_IN` fields in every receipt."""
