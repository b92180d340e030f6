"""`score.cbor`: the statement with which a node signs a saved run, and the files that it covers.

The file is a CBOR sequence of the signed statement and one entry for each file. The statement has
the entries' Merkle root, so it is verified before any of them is decoded.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cbor import TruncatedError, decode_first, encode
from maxwell.market.receipts.cose import KEY_BYTES, check_sign1, read_sign1
from maxwell.market.receipts.merkle import leaf_hash, merkle_root
from maxwell.market.receipts.receipt import HASH_BYTES, VERSION, byte_string, text, unsigned
from maxwell.market.receipts.statements import SCORE, statement_fields

if TYPE_CHECKING:
    from maxwell.market.receipts.cbor import Encodable, Value
    from maxwell.market.receipts.cose import Signer

SCORE_BYTES_MAX: Final = 1 << 30
"""An entry takes about 60 bytes, so this allows over 15 million files."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Hash = Annotated[bytes, msgspec.Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]


class SignedFile(msgspec.Struct, frozen=True, array_like=True):
    """A file of a saved run."""

    path: str
    """Relative to the run directory, with `/` between its components."""
    size: _Count
    digest: _Hash


class BatchTotals(msgspec.Struct, frozen=True, array_like=True):
    """A batch's task list, and the totals that its node counted while it ran."""

    tasks: _Count
    tasks_digest: _Hash
    varied: tuple[str, ...]
    """The columns whose values make a variant."""
    solved: _Count
    unsolved: _Count
    billed_microusd: _Count


class ScoreStatement(msgspec.Struct, frozen=True, kw_only=True):
    """The signed description of a saved run."""

    public_key: bytes
    name: str
    signed_unix_ns: int
    maxwell: str
    """Version of Maxwell."""
    totals: BatchTotals | None
    """None for a single job."""
    files: list[SignedFile]
    """Sorted by path."""


def sign_score(statement: ScoreStatement, signer: Signer) -> bytes:
    """Returns the contents of `score.cbor`."""
    entries = [encode([file.path, file.size, file.digest]) for file in statement.files]
    fields: dict[int, Encodable] = {
        0: VERSION,
        1: SCORE,
        2: statement.public_key,
        3: statement.name,
        4: statement.signed_unix_ns,
        5: statement.maxwell,
        6: len(entries),
        7: merkle_root([leaf_hash(entry) for entry in entries]),
    }
    if statement.totals is not None:
        fields[8] = msgspec.structs.astuple(statement.totals)
    return b"".join([encode(signer.sign(encode(fields))), *entries])


def read_score(data: bytes, *, what: str) -> ScoreStatement:
    """Parses `score.cbor`, and verifies it with the key that it contains.

    Raises:
        BadReceipt: MX1602, MX1603, MX1604 or MX1606.
    """
    message, offset = _item(data, 0, what)
    if not isinstance(message, bytes):
        raise BadReceipt(f"{what}: expected a signed statement", code="MX1602")
    signed = read_sign1(message, what=what)
    fields = statement_fields(signed.payload, SCORE, what)
    public_key = byte_string(fields, 2, what=what, size=KEY_BYTES)
    check_sign1(signed, public_key, what=what)
    count = unsigned(fields, 6, what=what)
    entries: list[Value] = []
    leaves: list[bytes] = []
    while len(entries) < count:
        entry, end = _item(data, offset, what)
        entries.append(entry)
        leaves.append(leaf_hash(data[offset:end]))
        offset = end
    root = byte_string(fields, 7, what=what, size=HASH_BYTES)
    if offset != len(data) or merkle_root(leaves) != root:
        raise BadReceipt(f"{what}: the list of files does not match its signature", code="MX1606")
    try:
        files = msgspec.convert(entries, list[SignedFile], builtin_types=[bytes])
        totals = None
        if 8 in fields:
            totals = msgspec.convert(fields[8], BatchTotals, builtin_types=[bytes])
    except msgspec.ValidationError as error:
        raise BadReceipt(f"{what}: {error}", code="MX1602") from error
    return ScoreStatement(
        public_key=public_key,
        name=text(fields, 3, what=what),
        signed_unix_ns=unsigned(fields, 4, what=what),
        maxwell=text(fields, 5, what=what),
        totals=totals,
        files=files,
    )


def _item(data: bytes, offset: int, what: str) -> tuple[Value, int]:
    try:
        return decode_first(data, offset, what=what)
    except TruncatedError as error:
        raise BadReceipt(f"{what}: truncated: {error}", code="MX1602") from error
