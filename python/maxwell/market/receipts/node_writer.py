"""Creates and signs a daemon's receipts, as an unbounded sequence of segments.

Memory use is proportional to the number of live processes: an exited process's final receipt is
added to running totals and discarded. The state database holds the state needed for crash recovery,
as of the last signed batch.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.market.receipts.chain import ReceiptChain
from maxwell.market.receipts.log_segment_signatures import (
    BatchState,
    Seal,
    SegmentHeader,
    add_credits,
    zero_totals,
)
from maxwell.market.receipts.merkle import leaf_hash, merkle_root
from maxwell.market.receipts.receipt import decode_receipt
from maxwell.market.receipts.statements import NONCE_BYTES, Batch, Opening

if TYPE_CHECKING:
    from maxwell.market.receipts.cose import Signer
    from maxwell.market.receipts.receipt import Receipt

NO_HASH: Final = bytes(32)


class WritableTable[K, T](Protocol):
    """A state database table. Changes are written by the next transaction."""

    def __setitem__(self, key: K, value: T, /) -> None: ...

    def __delitem__(self, key: K, /) -> None: ...


class ChainRow(msgspec.Struct):
    """The database row for a process's receipt chain, kept until the final receipt is signed."""

    identity: bytes
    """The output of `Identity.encoded`."""
    since_ns: int
    receipt: bytes = b""
    """The latest signed receipt; empty if there is none yet."""


class LogPosition(msgspec.Struct, kw_only=True):
    """The audit log's persisted write position and running totals."""

    segment: int = 0
    starts: int = 0
    public_key: bytes = b""
    run_id: bytes = NO_HASH
    last: bytes = NO_HASH
    """SHA-256 of the last statement."""
    opened_ns: int = 0
    t_ns: int = 0
    batches: int = 0
    receipts: int = 0
    events_bytes: int = 0
    events_hash: bytes = NO_HASH
    receipts_bytes: int = 0
    """Size of the current segment's receipt file."""
    opening_bytes: int = 0
    """Size of the receipt file's first item, the opening statement."""
    ended: int = 0
    """Total number of exited processes."""
    sums: dict[int, int] = msgspec.field(default_factory=zero_totals)
    """Credit totals over the final receipts of all exited processes."""
    is_sealed: bool = True


class _Chain(ReceiptChain, kw_only=True):
    """A process's receipt chain, with its record in the state database."""

    row: ChainRow


class _PendingReceipt(msgspec.Struct, frozen=True):
    """A receipt that is not signed yet."""

    process: int
    raw: bytes
    leaf: bytes
    last: Mapping[int, Mapping[int, int | str]] | None
    """The receipt's values if it is the process's final receipt, otherwise None."""


class NodeReceiptWriter:
    """Creates a daemon's receipts and signs the statements in its audit log.

    Each log segment has an opening statement, one statement per batch of receipts, and a closing
    statement (the seal).

    Args:
        position: the log position from the previous boot; updated in place.
        chain_rows: the receipt state of processes that were live in the previous boot.
        rows: the table that persists per-process receipt state.
        engine: the name and version of the guest runtime.
        price_table: the version of the operator's price table.
        version: the Maxwell version.
        has_score: whether the node belongs to a run that is saved with a signed score.
    """

    def __init__(
        self,
        signer: Signer,
        position: LogPosition,
        chain_rows: Mapping[int, ChainRow],
        rows: WritableTable[int, ChainRow],
        *,
        engine: str,
        price_table: int,
        version: str,
        has_score: bool = False,
    ) -> None:
        self._signer = signer
        self._has_score = has_score
        self.position: Final = position
        self._rows = rows
        self._versions = (engine, price_table, version)
        self._chains = {process: _chain(row) for process, row in chain_rows.items()}
        self._pending: list[_PendingReceipt] = []

    @property
    def is_idle(self) -> bool:
        """Whether all receipts have been signed."""
        return not self._pending

    def has_chain(self, process: int) -> bool:
        return process in self._chains

    def last(self, process: int) -> Receipt | None:
        """Returns a live process's latest signed receipt, if any."""
        raw = self._chains[process].row.receipt
        return decode_receipt(raw, what=f"receipt of process {process}") if raw else None

    # Segments.

    def open(self, t_ns: int, *, epoch_ns: int, gap: str = "") -> tuple[bytes, list[bytes]]:
        """Starts a new segment of the audit log.

        Returns:
            The signed opening statement and the latest receipt of each live process.
        """
        position = self.position
        carried = [chain.row.receipt for chain in self._chains.values() if chain.row.receipt]
        engine, price_table, version = self._versions
        position.segment += 1
        opening = Opening(
            public_key=self._signer.public_key,
            seed=0,
            fleet_hash=NO_HASH,
            engine=engine,
            price_table=price_table,
            maxwell=version,
            deterministic=False,
            epoch_ns=epoch_ns,
            nonce=os.urandom(NONCE_BYTES),
            segment=SegmentHeader(
                number=position.segment,
                starts=position.starts,
                previous=position.last,
                carried=len(carried),
                root=merkle_root([leaf_hash(raw) for raw in carried]),
                ended=position.ended,
                sums=position.sums,
                gap=gap,
            ),
            has_score=self._has_score,
        )
        statement = self._signer.sign(opening.encoded())
        position.public_key = self._signer.public_key
        position.run_id = position.last = sha256(statement).digest()
        position.opened_ns = position.t_ns = t_ns
        position.batches = position.receipts = position.events_bytes = 0
        position.events_hash = sha256().digest()
        position.is_sealed = False
        return statement, carried

    def seal(self, t_ns: int, *, interrupted: bool) -> bytes:
        """Closes the current audit log segment and returns its signed closing record."""
        position = self.position
        assert self.is_idle or interrupted, "BUG: unsigned receipts remain; please report"
        seal = Seal(
            run_id=position.run_id,
            batches=position.batches,
            last=position.last,
            receipts=position.receipts,
            events_bytes=position.events_bytes,
            events_hash=position.events_hash,
            ended_ns=t_ns,
            interrupted=interrupted,
        )
        statement = self._signer.sign(seal.encoded())
        position.last = sha256(statement).digest()
        position.is_sealed = True
        return statement

    # Receipts.

    def start_chain(self, process: int, identity: bytes, t_ns: int) -> None:
        """Starts a process's receipt chain. Call when the process is first funded."""
        row = self._rows[process] = ChainRow(identity, t_ns)
        self._chains[process] = _chain(row)

    def add(
        self,
        process: int,
        t_ns: int,
        figures: Mapping[int, Mapping[int, int | str]],
        *,
        ending: str | None = None,
    ) -> bytes:
        """Appends a receipt to a process's chain and returns it. The next `batch` signs it.

        Args:
            process: a process registered with `start_chain`.
            figures: values by component and field key, in ascending key order.
            ending: the process's outcome, if this is its final receipt.
        """
        chain = self._chains[process]
        raw = chain.append(self.position.run_id, t_ns, figures, ending)
        self._pending.append(_PendingReceipt(process, raw, chain.head, figures if ending else None))
        return raw

    def batch(self, t_ns: int, standing: BatchState) -> tuple[bytes, list[bytes]]:
        """Signs the pending receipts and events; returns the statement and the receipts."""
        position, pending = self.position, self._pending
        self._pending = []
        batch = Batch(
            run_id=position.run_id,
            number=position.batches,
            previous=position.last,
            t_ns=t_ns,
            size=len(pending),
            root=merkle_root([receipt.leaf for receipt in pending]),
            standing=standing,
        )
        statement = self._signer.sign(batch.encoded())
        position.last = sha256(statement).digest()
        position.t_ns = t_ns
        position.batches += 1
        position.receipts += len(pending)
        position.events_bytes, position.events_hash = standing.events_bytes, standing.events_hash
        for receipt in pending:
            if receipt.last is None:
                row = self._chains[receipt.process].row
                row.receipt = receipt.raw
                self._rows[receipt.process] = row
            else:
                position.ended += 1
                add_credits(position.sums, receipt.last)
                del self._chains[receipt.process], self._rows[receipt.process]
        return statement, [receipt.raw for receipt in pending]


def _chain(row: ChainRow) -> _Chain:
    if not row.receipt:
        return _Chain(row.identity, row.since_ns, row=row)
    last = decode_receipt(row.receipt, what="receipt in the state database")
    return _Chain(row.identity, last.to_ns, leaf_hash(row.receipt), last.number + 1, row=row)
