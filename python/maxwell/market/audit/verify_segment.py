"""Verifies the internal consistency of one audit log segment and computes its totals.

A *segment* is a directory with receipts, events and, once it is closed, a signed *seal*; see
`market.receipts.log_segment_signatures`. A *batch* here is a group of receipts under one signature.
Its `standing` covers the event log so far, and may include the ledger's totals (`books`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.audit.overruns import add_overrun
from maxwell.market.audit.verify_credit_supply import MintLimits
from maxwell.market.audit.verify_grants import GrantUsage, add_exited_usage, apply_event, drawn_by
from maxwell.market.audit.verify_node_events import SegmentEvents
from maxwell.market.grants.token import grant_of
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.fields import CREDITS
from maxwell.market.receipts.log_segment_signatures import (
    CreditTotals,
    Seal,
    SegmentHeader,
    add_credits,
    read_seal,
    zero_totals,
)
from maxwell.market.receipts.store import read_file
from maxwell.market.receipts.verify import VerifiedState, Verifier
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.overruns import overrun_of
from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE
from maxwell.records.segments import SEAL_FILE, segment_name
from maxwell.util import user_file_io

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.market.receipts.checkpoint import Checkpoint
    from maxwell.market.receipts.statements import Batch
    from maxwell.market.receipts.store import Item
    from maxwell.market.receipts.verify import Chain

SEAL_BYTES_MAX: Final = 4 << 10
SUMS_CODE: Final = "MX1612"
_PARTS: Final = ("held", "leased", "escrowed", "burned", "commons", "expired")
_INFLOW: Final = tuple(
    CREDITS.key_of(name) for name in ("premium", "rent", "tax", "admission", "request_credits")
)


class LedgerSnapshot(msgspec.Struct, frozen=True):
    """The ledger totals signed with a batch that has a receipt for every live process."""

    what: str
    """Names the batch in error messages."""
    minted: int
    t_ns: int
    unaccounted: int
    """Burned credits that no receipt accounts for."""
    calls: int
    """Credits that accounts paid directly to the commons for model calls, outside receipts."""
    gpu_minted: int = 0

    def check_follows(self, before: LedgerSnapshot) -> None:
        """Raises `BadReceipt` (MX1612) unless credits were conserved since an earlier snapshot."""
        if self.unaccounted != before.unaccounted:
            _raise_not_conserved(
                self.what, "burned credits without a receipt", self.unaccounted, before.unaccounted
            )
        for name, previous, actual in (
            ("minted credits", before.minted, self.minted),
            ("credits minted for GPUs", before.gpu_minted, self.gpu_minted),
            ("direct payments by accounts", before.calls, self.calls),
        ):
            if actual < previous:
                _raise_not_conserved(self.what, name, actual, previous)


class SegmentBoundary(msgspec.Struct):
    """The latest receipt hashes and the credit totals at the start or end of a segment."""

    heads: dict[int, tuple[str, bytes]] = {}
    """The name and latest receipt hash of each live process, by process ID."""
    ended: int = 0
    sums: CreditTotals = msgspec.field(default_factory=zero_totals)


class SegmentResult(msgspec.Struct):
    """The result of verifying a segment, up to its end or its first violation."""

    number: int
    key: bytes = b""
    """The public key that signed the segment."""
    opening: SegmentHeader | None = None
    begin: SegmentBoundary = msgspec.field(default_factory=SegmentBoundary)
    end: SegmentBoundary = msgspec.field(default_factory=SegmentBoundary)
    last: bytes = b""
    """SHA-256 of the last statement."""
    signed: bytes = b""
    """The last signed statement."""
    is_sealed: bool = False
    is_interrupted: bool = False
    """Whether the daemon was killed while writing this segment."""
    has_checkpoint: bool = False
    """Whether the segment contains the auditor's checkpoint."""
    has_score: bool = False
    """See `Opening.has_score`."""
    grants: dict[str, GrantUsage] = {}
    held: dict[str, int] = {}
    """Credits drawn by processes still running at the end of the segment, by grant."""
    overruns: dict[str, Amount] = {}
    """Limit overruns by process name."""
    allowed: MintLimits | None = None
    adopted_credits: int = 0
    first_snapshot: LedgerSnapshot | None = None
    last_snapshot: LedgerSnapshot | None = None
    batches: int = 0
    receipts: int = 0
    lines: int = 0
    t_ns: int = 0
    violation: tuple[str, str] | None = None
    """The error code and message of the first violation."""


def read_segment(
    directory: Path, number: int, key: bytes | None, since: Checkpoint | None = None
) -> SegmentResult:
    """Verifies one segment of a node's records. Violations are returned, not raised.

    Args:
        key: the expected public key; None trusts the key in the segment.
        since: a checkpoint from an earlier audit to look for.
    """
    result = SegmentResult(number)
    checkpoint_hash = since.hash if since is not None and since.segment == number else b""
    segment_dir = directory / segment_name(number)
    what = f"{directory.name}/{segment_dir.name}"
    try:
        # Read in reverse write order, to get a consistent view of a segment being written.
        seal = _read_seal(segment_dir / SEAL_FILE, f"{what}/{SEAL_FILE}")
        data = read_file(segment_dir / RECEIPTS_FILE)
        with SegmentEvents(segment_dir / EVENTS_FILE, f"{what}/{EVENTS_FILE}") as events:
            reader = SegmentVerifier(
                result,
                events,
                key=key,
                checkpoint_hash=checkpoint_hash,
                what=f"{what}/{RECEIPTS_FILE}",
            )
            try:
                reader.read(data)
            except BadReceipt as error:
                # An unsealed segment may be truncated by a write in progress, or by a failure that
                # the next segment declares as a gap.
                if error.code != "MX1610" or seal is not None or reader.state is None:
                    raise
            assert reader.state is not None, "BUG: segment has no header; please report"
            result.last, result.end.heads = reader.state.last, _heads(reader.state)
            result.signed = reader.state.signed
            for chain in reader.state.chains.values():
                if grant := grant_of(chain.last.identity.account):
                    result.held[grant] = result.held.get(grant, 0) + drawn_by(chain.last)
            if seal is not None:
                _check_seal(seal, reader.state, events, f"{what}/{SEAL_FILE}")
                result.last, result.is_sealed = sha256(seal[0]).digest(), True
                result.signed, result.is_interrupted = seal[0], seal[1].interrupted
                result.has_checkpoint |= result.last == checkpoint_hash
    except BadReceipt as error:
        result.violation = error.code, error.message
    return result


def _read_seal(path: Path, what: str) -> tuple[bytes, Seal] | None:
    try:
        data = user_file_io.read_file(path, SEAL_BYTES_MAX)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise BadReceipt(f"{what}: {error.strerror}", code="MX1602") from error
    return data, read_seal(read_sign1(data, what=what).payload, what=what)


def _check_seal(
    signed: tuple[bytes, Seal], state: VerifiedState, events: SegmentEvents, what: str
) -> None:
    data, seal = signed
    check_sign1(read_sign1(data, what=what), state.opening.public_key, what=what)
    for name, stated, actual in (
        ("segment ID", seal.run_id.hex()[:16], state.run_id.hex()[:16]),
        ("batch count", seal.batches, state.batches),
        ("receipt count", seal.receipts, state.receipts),
        ("last statement hash", seal.last.hex()[:16], state.last.hex()[:16]),
        ("event log size", seal.events_bytes, events.size),
    ):
        if stated != actual:
            raise BadReceipt(
                f"{what}: {name} is {actual}, but the signed value is {stated}", code=SUMS_CODE
            )
    events.check_end()


class SegmentVerifier(Verifier):
    """Verifies the receipts in one audit log segment, keeping state only for live processes.

    Args:
        result: receives the results.
        key: see `Verifier`.
        checkpoint_hash: the hash of a checkpoint statement to look for; empty if there is none.
        what: names the file in error messages.
    """

    def __init__(
        self,
        result: SegmentResult,
        events: SegmentEvents,
        *,
        key: bytes | None,
        checkpoint_hash: bytes,
        what: str,
    ) -> None:
        super().__init__(key=key, what=what)
        self._checkpoint_hash = checkpoint_hash
        self._result = result
        self._events = events
        self._ended: list[Chain] = []
        """Processes whose final receipt is in the current batch."""

    def _open(self, item: Item) -> VerifiedState:
        state = super()._open(item)
        result, segment = self._result, state.opening.segment
        if segment is None:
            raise BadReceipt(
                f"{self._what}: expected a node's receipts, found a run's", code="MX1602"
            )
        if segment.number != result.number:
            raise BadReceipt(
                f"{self._what}: file belongs to segment {segment_name(segment.number)}",
                code="MX1608",
            )
        result.opening, result.key = segment, state.opening.public_key
        result.has_score = state.opening.has_score
        result.has_checkpoint = state.last == self._checkpoint_hash
        result.begin = SegmentBoundary(_heads(state), segment.ended, dict(segment.sums))
        result.end = SegmentBoundary(result.begin.heads, segment.ended, dict(segment.sums))
        return state

    def _receipt(self, state: VerifiedState, data: bytes, leaf: bytes, what: str) -> Chain:
        chain = super()._receipt(state, data, leaf, what)
        if chain.last.ending is not None:
            self._ended.append(chain)
        return chain

    def _on_batch(self, state: VerifiedState, batch: Batch) -> None:
        result, batch_state = self._result, batch.standing
        what = f"{self._what}: batch {batch.number}"
        if batch_state is None:
            raise BadReceipt(f"{what}: missing event log position", code="MX1602")
        ended, self._ended = self._ended, []
        self._events.read_to(batch_state, ended)
        result.has_checkpoint |= state.last == self._checkpoint_hash
        result.allowed = self._events.allowed
        result.adopted_credits = self._events.adopted_credits
        add_exited_usage(result.grants, ended)
        for event in self._events.grant_events:
            add_overrun(result.overruns, event.text("process"), overrun_of(event))
            if why := apply_event(result.grants, event):
                raise BadReceipt(f"{what}: {why}", code=SUMS_CODE)
        for chain in ended:
            del state.chains[chain.last.identity.process]
            result.end.ended += 1
            add_credits(result.end.sums, chain.last.figures)
        if batch_state.books is not None:
            books = _check_ledger_totals(
                batch_state.books, result.end.sums, state.chains, batch.t_ns, what
            )
            books = msgspec.structs.replace(books, gpu_minted=batch_state.gpu_minted)
            if result.last_snapshot is not None:
                books.check_follows(result.last_snapshot)
            result.first_snapshot, result.last_snapshot = result.first_snapshot or books, books
        result.batches, result.receipts = state.batches, state.receipts
        result.lines, result.t_ns = self._events.lines, batch.t_ns


def _heads(state: VerifiedState) -> dict[int, tuple[str, bytes]]:
    return {process: (chain.name, chain.head) for process, chain in state.chains.items()}


def _check_ledger_totals(
    books: Mapping[str, int],
    ended: CreditTotals,
    live_chains: Mapping[int, Chain],
    t_ns: int,
    what: str,
) -> LedgerSnapshot:
    """Compares the ledger totals with the receipts of all live and exited processes."""
    sums = dict(ended)
    for chain in live_chains.values():
        add_credits(sums, chain.last.figures)
    balances = sums[CREDITS.key_of("balance")]
    total = sum(books[part] for part in _PARTS)
    if books["minted"] != total:
        _raise_not_conserved(what, "minted credits", books["minted"], total)
    # Credits reserved for requests count as balance in receipts, but as escrowed in the ledger.
    if not books["leased"] <= balances <= books["leased"] + books["escrowed"]:
        _raise_not_conserved(what, "leased credits", books["leased"], balances)
    return LedgerSnapshot(
        what=what,
        minted=books["minted"],
        t_ns=t_ns,
        unaccounted=books["burned"] - sums[CREDITS.key_of("burned")],
        calls=books["commons"] + books["income"] - sum(sums[key] for key in _INFLOW),
    )


def _raise_not_conserved(what: str, name: str, stated: int, actual: int) -> NoReturn:
    raise BadReceipt(
        f"{what}: not conserved: {name}: expected {actual}, found {stated}", code=SUMS_CODE
    )
