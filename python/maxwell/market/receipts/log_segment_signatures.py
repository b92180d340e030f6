"""Signed structures used only by daemons: segment headers, batch state and seals.

A run writes one receipt file, whereas a daemon writes a sequence of hash-linked segments. A segment
starts with a signed header and ends with a seal (a signed closing record). The header summarizes
the earlier history, so each segment can be verified on its own. See docs/reference/run-files.md for
the files and docs/reference/receipts.md for the structures.

The readers raise `BadReceipt`: MX1602 for malformed data, and MX1603 for a seal of another version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cbor import Encodable, Value, decode, encode
from maxwell.market.receipts.fields import CREDITS
from maxwell.market.receipts.receipt import (
    HASH_BYTES,
    VERSION,
    byte_string,
    check_version,
    text,
    unsigned,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

SEAL: Final = 4
"""The statement kind that closes a segment. Kinds 1 to 3 are opening, batch and summary."""
LEDGER_TOTAL_KEYS: Final = {
    1: "minted",
    2: "held",
    3: "leased",
    4: "escrowed",
    5: "burned",
    6: "commons",
    7: "expired",
    8: "income",
}
"""The CBOR keys of the ledger's credit totals. `income` is basic income paid from the commons."""

CreditTotals = dict[int, int]
"""Credit totals over several processes' latest receipts, by `credits` field key."""


class SegmentHeader(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of all earlier segments, signed in the first statement of a new segment."""

    number: int
    """The segment number, starting at 1."""
    starts: int
    """Number of times the daemon has started."""
    previous: bytes
    """SHA-256 of the previous segment's last statement; zeros for the first segment."""
    carried: int
    """Number of live processes whose latest receipts are copied to the start of this segment."""
    root: bytes
    """Merkle root of the carried-over receipts."""
    ended: int
    """Number of processes that exited before this segment."""
    sums: CreditTotals
    """Credit totals over the final receipts of exited processes."""
    gap: str = ""
    """The reason for missing records before this segment; empty if the log is continuous."""

    def to_map(self) -> Encodable:
        """Returns the CBOR map to embed in the opening statement."""
        return {
            0: self.number,
            1: self.starts,
            2: self.previous,
            3: self.carried,
            4: self.root,
            5: self.ended,
            6: self.sums,
            7: self.gap,
        }


class BatchState(msgspec.Struct, frozen=True, kw_only=True):
    """The event log position and ledger totals that a daemon signs with a batch."""

    events_bytes: int
    """Size of the segment's event log so far."""
    events_hash: bytes
    """SHA-256 of the segment's event log so far."""
    books: dict[str, int] | None = None
    """The ledger's credit totals; set only if the batch has a receipt for every live process."""
    gpu_minted: int = 0
    """The part of the minted total in `books` that a default power cap added for GPUs."""

    def to_map(self) -> Encodable:
        """Returns the CBOR map to embed in the batch statement."""
        fields: dict[int, Encodable] = {0: self.events_bytes, 1: self.events_hash}
        if self.books is not None:
            fields[2] = {key: self.books[name] for key, name in LEDGER_TOTAL_KEYS.items()}
        if self.gpu_minted:
            fields[3] = self.gpu_minted
        return fields


class Seal(msgspec.Struct, frozen=True, kw_only=True):
    """The signed record that closes an audit log segment, with its final counts and hashes."""

    run_id: bytes
    """SHA-256 of the segment's opening statement."""
    batches: int
    last: bytes
    """SHA-256 of the statement preceding the seal."""
    receipts: int
    events_bytes: int
    events_hash: bytes
    ended_ns: int
    interrupted: bool
    """Whether the daemon was killed and sealed the segment on its next start."""

    def encoded(self) -> bytes:
        """Returns the CBOR payload to sign."""
        return encode(
            {
                0: VERSION,
                1: SEAL,
                2: self.run_id,
                3: self.batches,
                4: self.last,
                5: self.receipts,
                6: self.events_bytes,
                7: self.events_hash,
                8: self.ended_ns,
                9: self.interrupted,
            }
        )


def read_segment_header(value: Value, *, what: str) -> SegmentHeader:
    fields = _map(value, what)
    return SegmentHeader(
        number=unsigned(fields, 0, what=what),
        starts=unsigned(fields, 1, what=what),
        previous=byte_string(fields, 2, what=what, size=HASH_BYTES),
        carried=unsigned(fields, 3, what=what),
        root=byte_string(fields, 4, what=what, size=HASH_BYTES),
        ended=unsigned(fields, 5, what=what),
        sums=_read_totals(fields.get(6), (field.key for field in CREDITS.fields), what),
        gap=text(fields, 7, what=what),
    )


def read_batch_state(value: Value, *, what: str) -> BatchState:
    fields = _map(value, what)
    books = None
    if 2 in fields:
        found = _read_totals(fields[2], LEDGER_TOTAL_KEYS, what)
        books = {name: found[key] for key, name in LEDGER_TOTAL_KEYS.items()}
    return BatchState(
        events_bytes=unsigned(fields, 0, what=what),
        events_hash=byte_string(fields, 1, what=what, size=HASH_BYTES),
        books=books,
        gpu_minted=unsigned(fields, 3, what=what) if 3 in fields else 0,
    )


def read_seal(payload: bytes, *, what: str) -> Seal:
    fields = _map(decode(payload, what=what), what)
    check_version(fields.get(0), what=what)
    if fields.get(1) != SEAL or not isinstance(fields.get(9), bool):
        raise BadReceipt(f"{what}: invalid segment seal", code="MX1602")
    return Seal(
        run_id=byte_string(fields, 2, what=what, size=HASH_BYTES),
        batches=unsigned(fields, 3, what=what),
        last=byte_string(fields, 4, what=what, size=HASH_BYTES),
        receipts=unsigned(fields, 5, what=what),
        events_bytes=unsigned(fields, 6, what=what),
        events_hash=byte_string(fields, 7, what=what, size=HASH_BYTES),
        ended_ns=unsigned(fields, 8, what=what),
        interrupted=fields[9] is True,
    )


def zero_totals() -> CreditTotals:
    return {field.key: 0 for field in CREDITS.fields}


def add_credits(sums: CreditTotals, figures: Mapping[int, Mapping[int, int | str]]) -> None:
    """Adds a receipt's credit fields to `sums` in place."""
    credits = figures[CREDITS.key]
    for key in sums:
        value = credits.get(key, 0)
        sums[key] += value if isinstance(value, int) else 0


def _map(value: Value, what: str) -> dict[int, Value]:
    if not isinstance(value, dict):
        raise BadReceipt(f"{what}: expected a map", code="MX1602")
    return value


def _read_totals(value: Value, keys: Iterable[int], what: str) -> dict[int, int]:
    fields = _map(value, what)
    found = {key: fields.get(key) for key in keys}
    for key, total in found.items():
        if not isinstance(total, int) or isinstance(total, bool) or total < 0:
            raise BadReceipt(f"{what}: missing or invalid total for key {key}", code="MX1602")
    return cast("dict[int, int]", found)
