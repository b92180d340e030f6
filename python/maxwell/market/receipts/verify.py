"""Verifies a receipt file's signatures, batch order, Merkle roots, hash chains and totals.

Verification stops at the first violation, and the error names the batch, process and receipt.
Signatures are checked before values. The error therefore shows whether the file was modified after
signing or the node signed incorrect values.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.key import format_public_key
from maxwell.market.receipts.merkle import leaf_hash, merkle_root
from maxwell.market.receipts.receipt import Receipt, check_monotonic, check_sums, decode_receipt
from maxwell.market.receipts.statements import Batch, Opening, read_batch, read_opening
from maxwell.market.receipts.store import Item, read_items
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.market.receipts.log_segment_signatures import SegmentHeader

DEFAULT_FILE_NAME: Final = "receipts.cbor"


class Chain(msgspec.Struct, kw_only=True):
    """The state of one process's receipt chain, as verified so far."""

    last: Receipt
    count: int
    head: bytes

    @property
    def name(self) -> str:
        return self.last.identity.name


class VerifiedState(msgspec.Struct, kw_only=True):
    """The state accumulated from the verified portion of a receipt file."""

    opening: Opening
    run_id: bytes
    last: bytes
    """SHA-256 of the last statement."""
    signed: bytes
    """The last signed statement."""
    batches: int = 0
    receipts: int = 0
    t_ns: int = 0
    """Timestamp of the last batch."""
    chains: dict[int, Chain] = {}


class Verifier:
    """Verifies a receipt file item by item.

    Args:
        key: the expected public key; None trusts the key in the file.
        heads: the summary's final hash for each process; used only to identify a modified receipt.
        what: names the file in error messages.
    """

    def __init__(
        self,
        *,
        key: bytes | None = None,
        heads: Mapping[int, bytes] | None = None,
        what: str = DEFAULT_FILE_NAME,
    ) -> None:
        self._key = key
        self._heads = heads or {}
        self._what = what
        self.state: VerifiedState | None = None
        """The state verified so far; None until the file's signed header has been read."""

    def read(self, data: bytes | memoryview) -> VerifiedState:
        """Verifies an entire file. After an error, `state` holds the verified portion.

        Raises:
            BadReceipt: on the first violation.
        """
        for item in read_items(data, what=self._what):
            if self.state is None:
                self.state = self._open(item)
            else:
                self._batch(self.state, item, data)
        assert self.state is not None, "BUG: receipt file has no header; please report"
        return self.state

    def _open(self, item: Item) -> VerifiedState:
        what = f"{self._what}: opening statement"
        opening, run_id = verify_opening(item.statement, key=self._key, what=what)
        state = VerifiedState(opening=opening, run_id=run_id, last=run_id, signed=item.statement)
        segment = opening.segment
        if segment is None and item.receipts:
            raise BadReceipt(f"{what} must not contain receipts", code="MX1602")
        if segment is not None:
            self._load_carried_receipts(state, segment, item.receipts, what)
        return state

    def _load_carried_receipts(
        self, state: VerifiedState, segment: SegmentHeader, receipts: Sequence[bytes], what: str
    ) -> None:
        """Initializes the chains from receipts carried over from the previous segment."""
        leaves = [leaf_hash(raw) for raw in receipts]
        if len(leaves) != segment.carried or merkle_root(leaves) != segment.root:
            raise BadReceipt(
                f"{what}: carried-over receipts do not match the {segment.carried} signed receipts",
                code="MX1606",
            )
        for raw, leaf in zip(receipts, leaves, strict=True):
            receipt = decode_receipt(raw, what=what)
            check_sums(receipt, what=f"{what}: {describe_receipt(receipt)}")
            chain = Chain(last=receipt, count=receipt.number + 1, head=leaf)
            state.chains[receipt.identity.process] = chain

    def _batch(self, state: VerifiedState, item: Item, data: bytes | memoryview) -> None:
        what = f"{self._what}: batch {state.batches}"
        statement = read_sign1(item.statement, what=what)
        batch = _read_batch(statement.payload, what, state)
        check_sign1(statement, state.opening.public_key, what=what)
        if batch.run_id != state.run_id:
            raise BadReceipt(
                f"{what} belongs to run {batch.run_id.hex()[:16]}, "
                f"expected {state.run_id.hex()[:16]}",
                code="MX1609",
            )
        if batch.number != state.batches or batch.previous != state.last:
            raise BadReceipt(
                f"{what} is missing: found batch {batch.number} instead"
                if batch.number != state.batches
                else f"{what} does not follow the previous statement",
                code="MX1608",
            )
        if batch.t_ns < state.t_ns:
            raise BadReceipt(f"{what}: timestamp is earlier than the previous batch")
        what = f"{what} (until {batch.t_ns / NS_PER_S:g} s)"
        leaves = [leaf_hash(receipt) for receipt in item.receipts]
        if len(leaves) != batch.size or merkle_root(leaves) != batch.root:
            reason = self._describe_mismatch(state, batch, item, leaves, data)
            raise BadReceipt(f"{what}: {reason}", code="MX1606")
        for index, (receipt, leaf) in enumerate(zip(item.receipts, leaves, strict=True)):
            self._receipt(state, receipt, leaf, f"{what}: receipt {index}")
        state.last, state.signed = sha256(item.statement).digest(), item.statement
        state.batches += 1
        state.receipts += batch.size
        state.t_ns = batch.t_ns
        self._on_batch(state, batch)

    def _on_batch(self, state: VerifiedState, batch: Batch) -> None:
        """Hook for subclasses, called after each batch is verified."""

    def _receipt(self, state: VerifiedState, data: bytes, leaf: bytes, what: str) -> Chain:
        """Verifies a process's next receipt and returns its updated chain."""
        receipt = decode_receipt(data, what=what)
        identity = receipt.identity
        what = describe_receipt(receipt)
        chain = state.chains.get(identity.process)
        reason = _chain_error(chain, receipt, state.run_id)
        if reason is not None:
            raise BadReceipt(f"{self._what}: {what}: {reason}", code="MX1607")
        check_sums(receipt, what=what)
        opening = state.opening
        versions = (identity.engine, identity.price_table)
        # In a daemon's log, a process may predate the segment and the current Maxwell version.
        if opening.segment is None and versions != (opening.engine, opening.price_table):
            raise BadReceipt(f"{what}: engine or price table does not match the run")
        if chain is not None:
            check_monotonic(chain.last, receipt, what=what)
        chain = Chain(last=receipt, count=receipt.number + 1, head=leaf)
        state.chains[identity.process] = chain
        return chain

    def _describe_mismatch(
        self,
        state: VerifiedState,
        batch: Batch,
        item: Item,
        leaves: Sequence[bytes],
        data: bytes | memoryview,
    ) -> str:
        """Describes how a batch's receipts differ from those that were signed."""
        counted = f"found {len(leaves)} receipts, expected {batch.size}"
        known = {process: (c.count, c.head) for process, c in state.chains.items()}
        found: dict[int, tuple[str, bytes]] = {}
        for index, (raw, leaf) in enumerate(zip(item.receipts, leaves, strict=True)):
            try:
                receipt = decode_receipt(raw, what=f"receipt {index}")
                check_sums(receipt, what=describe_receipt(receipt))
            except BadReceipt as error:
                return f"modified after signing: {error.message}"
            process = receipt.identity.process
            count, head = known.get(process, (0, state.run_id))
            if receipt.number != count or receipt.previous != head:
                reason = f"{describe_receipt(receipt)} does not follow receipt {count - 1}"
                if receipt.number < count:
                    reason = f"{describe_receipt(receipt)} is a duplicate"
                return f"modified after signing: {reason}" + (
                    f" ({counted})" if len(leaves) != batch.size else ""
                )
            known[process] = (count + 1, leaf)
            found[process] = (describe_receipt(receipt), leaf)
        if len(leaves) != batch.size:
            absent = sorted(
                chain.name
                for process, chain in state.chains.items()
                if process not in found and chain.last.ending is None
            )
            listed = f"; no receipt for {', '.join(map(repr, absent[:5]))}" if absent else ""
            return f"{counted}{listed}"
        following = self._expected_hashes(item, data)
        for process, (name, leaf) in found.items():
            expected = following.get(process)
            if expected is not None and expected != leaf:
                return f"{name} was modified: a later record refers to a different hash"
        unknown = [name for process, (name, _) in found.items() if process not in following]
        if not unknown:
            return "receipts were reordered after signing"
        return f"one of these receipts was modified or moved: {', '.join(unknown[:5])}"

    def _expected_hashes(self, item: Item, data: bytes | memoryview) -> dict[int, bytes]:
        """Maps each process to the hash that its last receipt up to batch `item` should have.

        The hash is taken from the next receipt of that process, which links back to it. If there is
        no later receipt, it is taken from the run summary.
        """
        following: dict[int, bytes] = {}
        with suppress(BadReceipt):  # Only the first violation is reported, not later corruption.
            for later in read_items(data, what=self._what):
                if later.offset <= item.offset:
                    continue
                for raw in later.receipts:
                    receipt = decode_receipt(raw, what="")
                    following.setdefault(receipt.identity.process, receipt.previous)
        return {**self._heads, **following}


def _read_batch(payload: bytes, what: str, state: VerifiedState) -> Batch:
    try:
        return read_batch(payload, what=what)
    except BadReceipt as error:
        if payload == state.opening.encoded():
            raise BadReceipt(f"{what} duplicates the opening statement", code="MX1608") from error
        raise


def _chain_error(chain: Chain | None, receipt: Receipt, run_id: bytes) -> str | None:
    count = 0 if chain is None else chain.count
    if receipt.number > count:
        return f"receipt {count} is missing"
    if receipt.number < count:
        return "the receipt is a duplicate"
    if receipt.previous != (run_id if chain is None else chain.head):
        return "the hash link does not match the previous receipt"
    if chain is not None and chain.last.ending is not None:
        return f"the process had already exited ({chain.last.ending})"
    return None


def describe_receipt(receipt: Receipt) -> str:
    return f"receipt {receipt.number} of {receipt.identity.name!r}"


def verify_opening(statement: bytes, *, key: bytes | None, what: str) -> tuple[Opening, bytes]:
    """Verifies the signed header of a receipt file; returns the parsed header and the run ID.

    Raises:
        BadReceipt: MX1605 if its key differs from `key`, MX1604 if the signature is invalid, MX1602
            if it is malformed, MX1603 if its version is unsupported.
    """
    signed = read_sign1(statement, what=what)
    opening = read_opening(signed.payload, what=what)
    if key is not None and opening.public_key != key:
        raise BadReceipt(
            f"the run was signed with {format_public_key(opening.public_key)}, expected "
            f"{format_public_key(key)}",
            code="MX1605",
            hint="run `maxwell explain MX1605` for possible causes",
        )
    check_sign1(signed, opening.public_key, what=what)
    return opening, sha256(statement).digest()
