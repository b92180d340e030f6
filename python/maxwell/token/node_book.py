"""Creates and signs a daemon's receipts, as an unbounded sequence of segments.

Memory use is proportional to the number of live processes: an exited process's final receipt is
added to running totals and discarded. The state database holds the state needed for crash recovery,
as of the last signed batch.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import msgspec

from maxwell.token.merkle import leaf_hash, root_of
from maxwell.token.receipt import decode_receipt, encode_receipt
from maxwell.token.segment import Seal, Segment, Standing, add_credits, no_sums
from maxwell.token.statements import NONCE_BYTES, Batch, Opening

if TYPE_CHECKING:
    from maxwell.token.cose import Signer
    from maxwell.token.receipt import Receipt

NO_HASH: Final = bytes(32)
_K = TypeVar("_K", contravariant=True)
_T = TypeVar("_T", contravariant=True)


class Rows(Protocol[_K, _T]):
    """A state database table. Changes are written by the next transaction."""

    def __setitem__(self, key: _K, value: _T, /) -> None: ...

    def __delitem__(self, key: _K, /) -> None: ...


class Lives(msgspec.Struct):
    """The persisted receipt state of a process with an open lease."""

    identity: bytes
    """The output of `Identity.encoded`."""
    since_ns: int
    receipt: bytes = b""
    """The latest signed receipt; empty if there is none yet."""


class Place(msgspec.Struct, kw_only=True):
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
    sums: dict[int, int] = msgspec.field(default_factory=no_sums)
    """Credit totals over the final receipts of all exited processes."""
    is_sealed: bool = True


class _Chain(msgspec.Struct):
    """The head of a process's receipt chain, including unsigned receipts."""

    row: Lives
    head: bytes = b""
    """Leaf hash of the latest receipt; empty if there is none yet."""
    count: int = 0
    to_ns: int = 0


class _Made(msgspec.Struct, frozen=True):
    """A receipt that is not signed yet."""

    process: int
    raw: bytes
    leaf: bytes
    last: Mapping[int, Mapping[int, int | str]] | None
    """The receipt's values if it is the process's final receipt, otherwise None."""


class NodeBook:
    """Creates a daemon's receipts and signs its opening, batch and seal statements.

    Args:
        signer: signs with the node's key.
        place: the log position from the previous boot; updated in place.
        lives: the receipt state of processes that were live in the previous boot.
        rows: the table that persists per-process receipt state.
        engine: the name and version of the guest runtime.
        price_table: the version of the operator's price table.
        version: the Maxwell version.
    """

    def __init__(
        self,
        signer: Signer,
        place: Place,
        lives: Mapping[int, Lives],
        rows: Rows[int, Lives],
        *,
        engine: str,
        price_table: int,
        version: str,
    ) -> None:
        self._signer = signer
        self.place: Final = place
        self._rows = rows
        self._about = (engine, price_table, version)
        self._chains = {process: _chain(row) for process, row in lives.items()}
        self._made: list[_Made] = []

    @property
    def is_idle(self) -> bool:
        """Whether all receipts have been signed."""
        return not self._made

    def knows(self, process: int) -> bool:
        """Returns whether the process has an open receipt chain."""
        return process in self._chains

    def last(self, process: int) -> Receipt | None:
        """Returns a live process's latest signed receipt, if any."""
        raw = self._chains[process].row.receipt
        return decode_receipt(raw, what=f"receipt of process {process}") if raw else None

    # Segments.

    def open(self, t_ns: int, *, epoch_ns: int, gap: str = "") -> tuple[bytes, list[bytes]]:
        """Starts a new segment.

        Returns:
            The signed opening statement and the latest receipt of each live process.
        """
        place = self.place
        carried = [chain.row.receipt for chain in self._chains.values() if chain.row.receipt]
        engine, price_table, version = self._about
        place.segment += 1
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
            segment=Segment(
                number=place.segment,
                starts=place.starts,
                previous=place.last,
                carried=len(carried),
                root=root_of([leaf_hash(raw) for raw in carried]),
                ended=place.ended,
                sums=place.sums,
                gap=gap,
            ),
        )
        statement = self._signer.sign(opening.encoded())
        place.public_key = self._signer.public_key
        place.run_id = place.last = sha256(statement).digest()
        place.opened_ns = place.t_ns = t_ns
        place.batches = place.receipts = place.events_bytes = 0
        place.events_hash = sha256().digest()
        place.is_sealed = False
        return statement, carried

    def seal(self, t_ns: int, *, interrupted: bool) -> bytes:
        """Closes the current segment and returns its signed seal."""
        place = self.place
        assert self.is_idle or interrupted, "BUG: receipts are left over; please report"
        seal = Seal(
            run_id=place.run_id,
            batches=place.batches,
            last=place.last,
            receipts=place.receipts,
            events_bytes=place.events_bytes,
            events_hash=place.events_hash,
            ended_ns=t_ns,
            interrupted=interrupted,
        )
        statement = self._signer.sign(seal.encoded())
        place.last = sha256(statement).digest()
        place.is_sealed = True
        return statement

    # Receipts.

    def introduce(self, process: int, identity: bytes, t_ns: int) -> None:
        """Starts a process's receipt chain. Call when its lease opens."""
        row = self._rows[process] = Lives(identity, t_ns)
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
            process: a process registered with `introduce`.
            t_ns: the current time.
            figures: values by component and field key, in ascending key order.
            ending: the process's outcome, if this is its final receipt.
        """
        chain = self._chains[process]
        to_ns = max(t_ns, chain.to_ns)
        raw = encode_receipt(
            chain.row.identity,
            number=chain.count,
            previous=chain.head or self.place.run_id,
            from_ns=chain.to_ns,
            to_ns=to_ns,
            ending=ending,
            figures=figures,
        )
        chain.head = leaf_hash(raw)
        chain.count += 1
        chain.to_ns = to_ns
        self._made.append(_Made(process, raw, chain.head, figures if ending else None))
        return raw

    def batch(self, t_ns: int, standing: Standing) -> tuple[bytes, list[bytes]]:
        """Signs the pending receipts and events; returns the statement and the receipts."""
        place, made = self.place, self._made
        self._made = []
        batch = Batch(
            run_id=place.run_id,
            number=place.batches,
            previous=place.last,
            t_ns=t_ns,
            size=len(made),
            root=root_of([one.leaf for one in made]),
            standing=standing,
        )
        statement = self._signer.sign(batch.encoded())
        place.last = sha256(statement).digest()
        place.t_ns = t_ns
        place.batches += 1
        place.receipts += len(made)
        place.events_bytes, place.events_hash = standing.events_bytes, standing.events_hash
        for one in made:
            if one.last is None:
                row = self._chains[one.process].row
                row.receipt = one.raw
                self._rows[one.process] = row
            else:
                place.ended += 1
                add_credits(place.sums, one.last)
                del self._chains[one.process], self._rows[one.process]
        return statement, [one.raw for one in made]


def _chain(row: Lives) -> _Chain:
    if not row.receipt:
        return _Chain(row, to_ns=row.since_ns)
    last = decode_receipt(row.receipt, what="a receipt of the node's store")
    return _Chain(row, leaf_hash(row.receipt), last.number + 1, last.to_ns)
