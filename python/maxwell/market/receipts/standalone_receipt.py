"""Standalone receipts, which can be verified without the run's receipt file.

The format is one CBOR item: `["maxwell.receipt", opening, batch, index, path, receipt]`. `path` is
the Merkle inclusion path from the receipt to the root in the signed batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.receipts.cbor import Value, decode, encode
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.merkle import inclusion_path, leaf_hash, root_from_path
from maxwell.market.receipts.receipt import HASH_BYTES, Receipt, check_sums, decode_receipt
from maxwell.market.receipts.statements import Batch, Opening, read_batch
from maxwell.market.receipts.store import Item, read_items
from maxwell.market.receipts.verify import verify_opening

if TYPE_CHECKING:
    from collections.abc import Iterator

MAGIC: Final = "maxwell.receipt"
PATH_MAX: Final = 32
"""Maximum inclusion path length, enough for 2^32 receipts in a batch."""


class StandaloneReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """A verified standalone receipt, with the signed file header and batch that authenticate it."""

    opening: Opening
    batch: Batch
    receipt: Receipt


class LocatedReceipt(NamedTuple):
    """A receipt and its location in a receipt file."""

    receipt: Receipt
    opening: bytes
    item: Item
    place: int

    def export(self) -> bytes:
        """Encodes the receipt in standalone form. This hashes every receipt in its batch."""
        leaves = [leaf_hash(raw) for raw in self.item.receipts]
        path = inclusion_path(leaves, self.place)
        raw = self.item.receipts[self.place]
        return encode([MAGIC, self.opening, self.item.statement, self.place, path, raw])


def iter_receipts(data: bytes | memoryview, *, what: str) -> Iterator[LocatedReceipt]:
    """Yields a file's receipts without verifying them.

    Raises:
        BadReceipt: MX1602, MX1603 or MX1610.
    """
    opening = b""
    for item in read_items(data, what=what):
        if not opening:
            opening = item.statement
            continue  # receipts in an opening are copies from the previous segment
        for index, raw in enumerate(item.receipts):
            receipt = decode_receipt(raw, what=f"{what}: receipt {index} at byte {item.offset}")
            yield LocatedReceipt(receipt, opening, item, index)


def find_receipt(
    data: bytes | memoryview, process: str, number: int | None, *, what: str
) -> tuple[Receipt, bytes]:
    """Finds a process's receipt and returns it with its standalone encoding.

    Args:
        data: the contents of a receipt file.
        process: the process name.
        number: the position in the process's chain; None selects the latest receipt.
        what: names the file in error messages.

    Raises:
        ConfigError: MX1001 if there is no such receipt.
        BadReceipt: the file is malformed.
    """
    found: LocatedReceipt | None = None
    for located in iter_receipts(data, what=what):
        receipt = located.receipt
        if receipt.identity.name == process and number in (None, receipt.number):
            found = located
    if found is None:
        which = "receipt" if number is None else f"receipt {number}"
        raise ConfigError(
            f"{which} of process {process!r} not found in {what}",
            code="MX1001",
            hint="run `maxwell receipt show FILE` to list the processes",
        )
    return found.receipt, found.export()


def read_standalone(data: bytes, *, what: str) -> Receipt:
    """Decodes a standalone receipt without verifying it.

    Raises:
        BadReceipt: MX1602 or MX1603.
    """
    value = decode(data, what=what)
    raw = value[-1] if isinstance(value, list) and len(value) == 6 else None
    if not isinstance(raw, bytes):
        raise BadReceipt(f"{what}: expected a receipt with an inclusion path", code="MX1602")
    return decode_receipt(raw, what=what)


def is_standalone(data: bytes) -> bool:
    return data[:17].endswith(MAGIC.encode())


def verify_standalone(data: bytes, *, key: bytes | None, what: str) -> StandaloneReceipt:
    """Verifies a standalone receipt's signatures, inclusion path and totals.

    Raises:
        BadReceipt: on the first violation.
    """
    value = decode(data, what=what)
    fields: list[Value] = value if isinstance(value, list) else []
    if len(fields) != 6 or fields[0] != MAGIC:
        raise BadReceipt(f"{what}: invalid standalone receipt", code="MX1602")
    _, opening_, batch_, index, path, raw = fields
    entries = path if isinstance(path, list) else []
    hashes = [one for one in entries if isinstance(one, bytes) and len(one) == HASH_BYTES]
    if (
        not isinstance(opening_, bytes)
        or not isinstance(batch_, bytes)
        or not isinstance(index, int)
        or isinstance(index, bool)
        or not isinstance(path, list)
        or len(hashes) != len(entries)
        or len(hashes) > PATH_MAX
        or not isinstance(raw, bytes)
    ):
        raise BadReceipt(f"{what}: expected a receipt with an inclusion path", code="MX1602")
    opening, run_id = verify_opening(opening_, key=key, what=f"{what}: opening statement")
    signed = read_sign1(batch_, what=f"{what}: batch")
    batch = read_batch(signed.payload, what=f"{what}: batch")
    check_sign1(signed, opening.public_key, what=f"{what}: batch")
    if batch.run_id != run_id:
        raise BadReceipt(
            f"{what}: the batch and opening statement belong to different runs", code="MX1609"
        )
    if root_from_path(leaf_hash(raw), index, batch.size, hashes) != batch.root:
        raise BadReceipt(
            f"{what}: invalid inclusion proof for receipt {index} of batch {batch.number}",
            code="MX1606",
        )
    receipt = decode_receipt(raw, what=what)
    check_sums(receipt, what=what)
    return StandaloneReceipt(opening=opening, batch=batch, receipt=receipt)
