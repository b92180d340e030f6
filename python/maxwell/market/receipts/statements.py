"""The three statements that a node signs for a run: opening, receipt batch and summary.

Each payload is a CBOR map with unsigned keys. Key 0 is the version. Key 1 is the kind, which
prevents substituting one kind of statement for another.

The readers raise `BadReceipt`: MX1602 for a malformed payload, and MX1603 for another version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cbor import Encodable, Value, decode, encode
from maxwell.market.receipts.cose import KEY_BYTES
from maxwell.market.receipts.log_segment_signatures import (
    LEDGER_TOTAL_KEYS,
    BatchState,
    SegmentHeader,
    read_batch_state,
    read_segment_header,
)
from maxwell.market.receipts.receipt import (
    HASH_BYTES,
    VERSION,
    byte_string,
    check_version,
    text,
    unsigned,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

OPENING: Final = 1
BATCH: Final = 2
SUMMARY: Final = 3
SCORE: Final = 5
RESULTS: Final = 6
_KINDS: Final = {
    OPENING: "opening",
    BATCH: "batch",
    SUMMARY: "summary",
    SCORE: "score",
    RESULTS: "results",
}

ENERGY_KEYS: Final = {
    1: "metered",
    2: "processes",
    3: "idle",
    4: "system",
    5: "unattributed",
    6: "uncollected",
    7: "interval",
}
NONCE_BYTES: Final = 16


class Opening(msgspec.Struct, frozen=True, kw_only=True):
    """The run parameters signed at startup. The SHA-256 of this statement is the run ID."""

    public_key: bytes
    seed: int
    fleet_hash: bytes
    engine: str
    price_table: int
    maxwell: str
    """Version of Maxwell."""
    deterministic: bool
    epoch_ns: int
    """Minimum interval between periodic batches of receipts."""
    nonce: bytes
    """Random bytes that make the run ID unique; zeros in deterministic mode."""
    segment: SegmentHeader | None = None
    """The segment header; set only by a daemon."""
    has_score: bool = False
    """Whether the node belongs to a run that is saved with a signed score."""

    def encoded(self) -> bytes:
        """Returns the CBOR payload to sign."""
        fields: dict[int, Encodable] = {
            0: VERSION,
            1: OPENING,
            2: self.public_key,
            3: self.seed,
            4: self.fleet_hash,
            5: self.engine,
            6: self.price_table,
            7: self.maxwell,
            8: self.deterministic,
            9: self.epoch_ns,
            10: self.nonce,
        }
        if self.segment is not None:
            fields[11] = self.segment.to_map()
        if self.has_score:
            fields[12] = True
        return encode(fields)


class Batch(msgspec.Struct, frozen=True, kw_only=True):
    """A signed statement that authenticates a batch of receipts through their Merkle root.

    A batch holds the receipts of one signing interval (settlement epoch).
    """

    run_id: bytes
    number: int
    """The batch's sequence number, starting at 0."""
    previous: bytes
    """SHA-256 of the previous statement, which is a batch or the opening."""
    t_ns: int
    size: int
    """Number of receipts."""
    root: bytes
    standing: BatchState | None = None
    """The event log position and ledger totals; set only by a daemon."""

    def encoded(self) -> bytes:
        """Returns the CBOR payload to sign."""
        fields: dict[int, Encodable] = {
            0: VERSION,
            1: BATCH,
            2: self.run_id,
            3: self.number,
            4: self.previous,
            5: self.t_ns,
            6: self.size,
            7: self.root,
        }
        if self.standing is not None:
            fields[8] = self.standing.to_map()
        return encode(fields)


class ChainHead(msgspec.Struct, frozen=True, array_like=True):
    """The length and latest hash of one process's receipt chain."""

    process: int
    count: int
    """Number of receipts in the chain."""
    hash: bytes
    """Leaf hash of the latest receipt."""


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """A run's final statement, which commits to its totals, receipts, report and event log."""

    run_id: bytes
    public_key: bytes
    seed: int
    fleet_hash: bytes
    batches: int
    last: bytes
    """SHA-256 of the last statement of the receipt file."""
    receipts: int
    heads: tuple[ChainHead, ...]
    """The head of each receipt chain, sorted by process ID."""
    credits: dict[str, int]
    energy: dict[str, int]
    provenance: str
    sums: dict[int, int]
    """Credit totals over all processes' final receipts, by `credits` field key."""
    conserved: bool
    interrupted: bool
    ended_ns: int
    lost_batches: int
    """Number of batches lost to write errors such as a full disk; included in `batches`."""
    report_hash: bytes
    events_hash: bytes | None
    """SHA-256 of the event log; None if the run has none."""

    def encoded(self) -> bytes:
        """Returns the CBOR payload to sign."""
        heads: list[Encodable] = [[h.process, h.count, h.hash] for h in self.heads]
        return encode(
            {
                0: VERSION,
                1: SUMMARY,
                2: self.run_id,
                3: self.public_key,
                4: self.seed,
                5: self.fleet_hash,
                6: self.batches,
                7: self.last,
                8: self.receipts,
                9: heads,
                10: {key: self.credits[name] for key, name in LEDGER_TOTAL_KEYS.items()},
                11: {key: self.energy[name] for key, name in ENERGY_KEYS.items()},
                12: self.provenance,
                13: dict(sorted(self.sums.items())),
                14: self.conserved,
                15: self.interrupted,
                16: self.ended_ns,
                17: self.lost_batches,
                18: self.report_hash,
                19: self.events_hash,
            }
        )


def read_opening(payload: bytes, *, what: str) -> Opening:
    fields = statement_fields(payload, OPENING, what)
    return Opening(
        public_key=byte_string(fields, 2, what=what, size=KEY_BYTES),
        seed=unsigned(fields, 3, what=what),
        fleet_hash=byte_string(fields, 4, what=what, size=HASH_BYTES),
        engine=text(fields, 5, what=what),
        price_table=unsigned(fields, 6, what=what),
        maxwell=text(fields, 7, what=what),
        deterministic=_flag(fields, 8, what),
        epoch_ns=unsigned(fields, 9, what=what),
        nonce=byte_string(fields, 10, what=what, size=NONCE_BYTES),
        segment=read_segment_header(fields[11], what=what) if 11 in fields else None,
        has_score=fields.get(12) is True,
    )


def read_batch(payload: bytes, *, what: str) -> Batch:
    fields = statement_fields(payload, BATCH, what)
    return Batch(
        run_id=byte_string(fields, 2, what=what, size=HASH_BYTES),
        number=unsigned(fields, 3, what=what),
        previous=byte_string(fields, 4, what=what, size=HASH_BYTES),
        t_ns=unsigned(fields, 5, what=what),
        size=unsigned(fields, 6, what=what),
        root=byte_string(fields, 7, what=what, size=HASH_BYTES),
        standing=read_batch_state(fields[8], what=what) if 8 in fields else None,
    )


def read_summary(payload: bytes, *, what: str) -> Summary:
    fields = statement_fields(payload, SUMMARY, what)
    events = fields.get(19)
    return Summary(
        run_id=byte_string(fields, 2, what=what, size=HASH_BYTES),
        public_key=byte_string(fields, 3, what=what, size=KEY_BYTES),
        seed=unsigned(fields, 4, what=what),
        fleet_hash=byte_string(fields, 5, what=what, size=HASH_BYTES),
        batches=unsigned(fields, 6, what=what),
        last=byte_string(fields, 7, what=what, size=HASH_BYTES),
        receipts=unsigned(fields, 8, what=what),
        heads=_heads(fields.get(9), what),
        credits=_named(fields, 10, LEDGER_TOTAL_KEYS, what),
        energy=_named(fields, 11, ENERGY_KEYS, what),
        provenance=text(fields, 12, what=what),
        sums=_sums(fields, 13, what),
        conserved=_flag(fields, 14, what),
        interrupted=_flag(fields, 15, what),
        ended_ns=unsigned(fields, 16, what=what),
        lost_batches=unsigned(fields, 17, what=what),
        report_hash=byte_string(fields, 18, what=what, size=HASH_BYTES),
        events_hash=(
            None if events is None else byte_string(fields, 19, what=what, size=HASH_BYTES)
        ),
    )


def statement_fields(payload: bytes, kind: int, what: str) -> dict[int, Value]:
    """Decodes a statement's payload, or raises `BadReceipt` if it has another version or kind."""
    fields = decode(payload, what=what)
    if not isinstance(fields, dict):
        raise BadReceipt(f"{what}: invalid statement: expected a map", code="MX1602")
    check_version(fields.get(0), what=what)
    found = fields.get(1)
    if found != kind or isinstance(found, bool):
        name = _KINDS.get(found, "unknown") if isinstance(found, int) else "unknown"
        raise BadReceipt(
            f"{what}: statement kind is {name}, expected {_KINDS[kind]}", code="MX1602"
        )
    return fields


def _flag(fields: Mapping[int, Value], key: int, what: str) -> bool:
    value = fields.get(key)
    if not isinstance(value, bool):
        raise BadReceipt(f"{what}: key {key} must be a boolean", code="MX1602")
    return value


def _heads(value: Value, what: str) -> tuple[ChainHead, ...]:
    try:
        return msgspec.convert(value, tuple[ChainHead, ...])
    except msgspec.ValidationError as error:
        raise BadReceipt(f"{what}: key 9 must be a list of chain heads", code="MX1602") from error


def _integers(fields: Mapping[int, Value], key: int, what: str) -> dict[int, int]:
    values = fields.get(key)
    found: dict[int, int] = {}
    for name, value in values.items() if isinstance(values, dict) else [(0, None)]:
        if not isinstance(value, int) or isinstance(value, bool):
            raise BadReceipt(f"{what}: key {key} must be a map of integers", code="MX1602")
        found[name] = value
    return found


def _sums(fields: Mapping[int, Value], key: int, what: str) -> dict[int, int]:
    values = _integers(fields, key, what)
    if min(values.values(), default=0) < 0:
        raise BadReceipt(f"{what}: key {key} has a negative sum", code="MX1602")
    return values


def _named(
    fields: Mapping[int, Value], key: int, names: Mapping[int, str], what: str
) -> dict[str, int]:
    values = _integers(fields, key, what)
    for number, name in names.items():
        if number not in values:
            raise BadReceipt(f"{what}: key {key} is missing field {name!r}", code="MX1602")
    return {name: values[number] for number, name in names.items()}
