"""Encodes, decodes and validates receipts: a process's usage and charges at a point in time.

Values are cumulative, so the final receipt is the complete bill and a missing receipt cannot hide
usage. Each receipt includes the hash of its predecessor, forming one chain per process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cbor import Encodable, Value, decode, encode
from maxwell.market.receipts.fields import (
    BY_KEY,
    COMPONENTS,
    CREDITS,
    ENERGY,
    FIRST_COMPONENT,
    GPU,
    PAID_IN,
    PAID_OUT,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

VERSION: Final = 1
HASH_BYTES: Final = 32
RECEIPT_BYTES_MAX: Final = 64 << 10
"""Maximum receipt size. A typical receipt is 350 bytes plus the process and account names."""

_COUNTERS: Final = tuple(
    (component.key, field.key, field.name)
    for component in BY_KEY.values()
    for field in component.fields
    if field.kind == "grows"
)

ReceiptValues = dict[int, dict[int, int | str]]
"""Receipt values, indexed by component key and then field key."""


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The receipt fields that are constant for a process's lifetime."""

    engine: str
    price_table: int
    """Version of the operator's host call price table."""
    process: int
    """The process ID within the run."""
    name: str
    account: str
    module_digest: bytes
    """SHA-256 of the module."""

    def encoded(self) -> bytes:
        """Encodes receipt keys 0 to 6, without the CBOR map header."""
        fields: dict[int, Encodable] = {
            0: VERSION,
            1: self.engine,
            2: self.price_table,
            3: self.process,
            4: self.name,
            5: self.account,
            6: self.module_digest,
        }
        return encode(fields)[1:]


class Receipt(msgspec.Struct, frozen=True, kw_only=True):
    """A process's cumulative usage and charges at one point in time."""

    identity: Identity
    number: int
    """Zero-based position in the process's chain."""
    previous: bytes
    """Leaf hash of the previous receipt, or the run ID for the first receipt."""
    from_ns: int
    to_ns: int
    """End of the receipt's interval on the run's clock; virtual time in deterministic mode."""
    ending: str | None
    """The process's outcome; set only in its final receipt.

    `moved` means that the process was reassigned to another worker before it started.
    """
    figures: ReceiptValues

    def value(self, component: int, field: int) -> int:
        """Returns the integer stored under a component key and field key, or 0 if absent."""
        values = self.figures.get(component)
        value = 0 if values is None else values.get(field, 0)
        return value if isinstance(value, int) else 0

    def credits(self, name: str) -> int:
        return self.value(CREDITS.key, CREDITS.key_of(name))

    def energy(self, name: str) -> int:
        """Returns a field of the `energy` component, in microjoules."""
        return self.value(ENERGY.key, ENERGY.key_of(name))


def encode_receipt(
    identity: bytes,
    *,
    number: int,
    previous: bytes,
    from_ns: int,
    to_ns: int,
    ending: str | None,
    figures: Mapping[int, Mapping[int, int | str]],
) -> bytes:
    """Encodes a receipt as deterministic CBOR. See `Receipt` for the fields.

    `identity` is the output of `Identity.encoded`, computed once per process. The component and
    field keys in `figures` must be in ascending order.
    """
    rest: dict[int, Encodable] = {7: number, 8: previous, 9: from_ns, 10: to_ns}
    if ending is not None:
        rest[11] = ending
    rest.update(figures)
    tail = encode(rest)
    # Add the seven identity keys to the map's length. Up to 23 entries fit a one-byte header.
    return bytes([tail[0] + 7]) + identity + tail[1:]


def decode_receipt(data: bytes, *, what: str) -> Receipt:
    """Decodes a receipt.

    Raises:
        BadReceipt: MX1602 if it is malformed, MX1603 if its version is unsupported.
    """
    if len(data) > RECEIPT_BYTES_MAX:
        raise BadReceipt(f"{what}: receipt is too large ({len(data):,} bytes)", code="MX1602")
    fields = decode(data, what=what)
    if not isinstance(fields, dict):
        raise BadReceipt(f"{what}: invalid receipt: expected a map", code="MX1602")
    check_version(fields.get(0), what=what)
    previous = byte_string(fields, 8, what=what, size=HASH_BYTES)
    ending = text(fields, 11, what=what) if 11 in fields else None
    return Receipt(
        identity=Identity(
            engine=text(fields, 1, what=what),
            price_table=unsigned(fields, 2, what=what),
            process=unsigned(fields, 3, what=what),
            name=text(fields, 4, what=what),
            account=text(fields, 5, what=what),
            module_digest=byte_string(fields, 6, what=what, size=HASH_BYTES),
        ),
        number=unsigned(fields, 7, what=what),
        previous=previous,
        from_ns=unsigned(fields, 9, what=what),
        to_ns=unsigned(fields, 10, what=what),
        ending=ending,
        figures=_decode_components(fields, what),
    )


def _decode_components(fields: dict[int, Value], what: str) -> ReceiptValues:
    """Decodes the components. Unknown fields are kept if they are unsigned integers or strings."""
    found: ReceiptValues = {}
    for key, component in BY_KEY.items():
        values = fields.get(key)
        if key not in fields and component not in COMPONENTS:
            continue
        if not isinstance(values, dict):
            raise BadReceipt(f"{what}: missing component {component.name!r}", code="MX1602")
        for field in component.fields:
            value = values.get(field.key)
            is_valid = isinstance(value, str) if field.kind == "text" else _is_unsigned(value)
            if not is_valid:
                raise BadReceipt(
                    f"{what}: missing or invalid field {component.name}.{field.name}", code="MX1602"
                )
        if len(values) == len(component.fields):
            found[key] = cast("dict[int, int | str]", values)
            continue
        # Extra fields and components were written by a newer version.
        found[key] = {k: cast("int | str", v) for k, v in values.items() if _is_field_value(v)}
    for key, values in fields.items():
        if key >= FIRST_COMPONENT and key not in BY_KEY and isinstance(values, dict):
            found[key] = {k: cast("int | str", v) for k, v in values.items() if _is_field_value(v)}
    return found


def check_sums(receipt: Receipt, *, what: str) -> None:
    """Raises `BadReceipt` (MX1600) unless a receipt's credit and energy totals are consistent."""
    paid_in = sum(receipt.credits(name) for name in PAID_IN)
    paid_out = sum(receipt.credits(name) for name in PAID_OUT)
    if paid_in != paid_out:
        raise BadReceipt(
            f"{what}: the process received {paid_in} credits, but accounts for {paid_out}"
        )
    burned, uncollected = receipt.credits("burned"), receipt.energy("uncollected_uj")
    if receipt.energy("energy_uj") != burned + uncollected:
        raise BadReceipt(
            f"{what}: energy mismatch: metered {receipt.energy('energy_uj')} uJ, burned {burned}, "
            f"uncollected {uncollected}"
        )
    gpu_uj = receipt.value(GPU.key, GPU.key_of("gpu_energy_uj"))
    if receipt.ending is not None and gpu_uj > receipt.energy("energy_uj"):
        raise BadReceipt(f"{what}: GPU energy of {gpu_uj} uJ exceeds the metered energy")
    if receipt.credits("escrow") + receipt.credits("bond") > receipt.credits("balance"):
        raise BadReceipt(f"{what}: escrow and bond exceed the balance")
    if receipt.to_ns < receipt.from_ns:
        raise BadReceipt(f"{what}: end time is before start time")
    if receipt.ending is not None and receipt.credits("balance"):
        raise BadReceipt(
            f"{what}: the process exited with {receipt.credits('balance')} credits left"
        )


def check_monotonic(before: Receipt, after: Receipt, *, what: str) -> None:
    """Checks that no cumulative counter decreased between a process's consecutive receipts.

    Raises:
        BadReceipt: MX1600 if a counter decreased, the identity changed, or the intervals are not
            contiguous.
    """
    if before.identity != after.identity:
        raise BadReceipt(f"{what}: module, account or engine differs from the previous receipt")
    if before.to_ns != after.from_ns:
        raise BadReceipt(f"{what}: start time is {after.from_ns} ns, expected {before.to_ns} ns")
    for component, key, name in _COUNTERS:
        earlier, later = before.value(component, key), after.value(component, key)
        if later < earlier:
            raise BadReceipt(f"{what}: {name} decreased from {earlier} to {later}")


def check_version(value: Value, *, what: str) -> None:
    """Raises `BadReceipt` for a version (key 0) that is invalid (MX1602) or unknown (MX1603)."""
    if not _is_unsigned(value):
        raise BadReceipt(f"{what}: missing or invalid format version", code="MX1602")
    if value != VERSION:
        raise BadReceipt(
            f"{what}: unsupported format version {value}, expected {VERSION}",
            code="MX1603",
            hint="upgrade to the Maxwell version that wrote this file, or later",
        )


def _is_unsigned(value: Value) -> bool:
    return type(value) is int and value >= 0


def _is_field_value(value: Value) -> bool:
    return isinstance(value, str) or _is_unsigned(value)


def unsigned(fields: Mapping[int, Value], key: int, *, what: str) -> int:
    """Reads an unsigned integer from a CBOR map, or raises `BadReceipt` (MX1602)."""
    value = fields.get(key)
    if not _is_unsigned(value):
        raise BadReceipt(f"{what}: key {key} must be an unsigned integer", code="MX1602")
    return cast("int", value)


def text(fields: Mapping[int, Value], key: int, *, what: str) -> str:
    """Reads a text string from a CBOR map, or raises `BadReceipt` (MX1602)."""
    value = fields.get(key)
    if not isinstance(value, str):
        raise BadReceipt(f"{what}: key {key} must be a text string", code="MX1602")
    return value


def byte_string(fields: Mapping[int, Value], key: int, *, what: str, size: int) -> bytes:
    """Reads a string of exactly `size` bytes from a CBOR map, or raises `BadReceipt` (MX1602)."""
    value = fields.get(key)
    if not isinstance(value, bytes) or len(value) != size:
        raise BadReceipt(f"{what}: key {key} must be a string of {size} bytes", code="MX1602")
    return value
