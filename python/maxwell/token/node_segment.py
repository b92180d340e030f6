"""One segment of a node's records: whether it agrees with itself, and what it comes to."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell import files
from maxwell.errors import BadReceipt
from maxwell.gateway.purse import Amount
from maxwell.observe.model_calls import overrun_of
from maxwell.records.folder import EVENTS_FILE, RECEIPTS_FILE
from maxwell.records.segments import SEAL_FILE, segment_name
from maxwell.token.cose import check_sign1, read_sign1
from maxwell.token.grant import grant_of
from maxwell.token.grant_audit import Spending, count_ends, count_event, drawn_by
from maxwell.token.node_events import SegmentEvents
from maxwell.token.overrun_audit import add_overrun
from maxwell.token.registry import CREDITS
from maxwell.token.segment import Seal, Segment, Sums, add_credits, no_sums, read_seal
from maxwell.token.store import read_file
from maxwell.token.supply_audit import Allowed
from maxwell.token.verify import Verified, Verifier

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.token.checkpoint import Checkpoint
    from maxwell.token.statements import Batch
    from maxwell.token.store import Item
    from maxwell.token.verify import Chain

SEAL_BYTES_MAX: Final = 4 << 10
SUMS_CODE: Final = "MX1612"
_PARTS: Final = ("held", "leased", "escrowed", "burned", "commons", "expired")
_INFLOW: Final = tuple(
    CREDITS.key_of(name) for name in ("premium", "rent", "tax", "admission", "request_credits")
)


class Books(msgspec.Struct, frozen=True):
    """What the ledger said when everybody had a receipt."""

    what: str
    """The batch, for messages."""
    minted: int
    t_ns: int
    apart: int
    """Burned credits that no receipt knows of."""
    calls: int
    """What accounts have paid to the commons by themselves, for model calls."""

    def follow(self, before: Books) -> None:
        """Checks that nothing was lost since an earlier time.

        Raises:
            BadReceipt: MX1612.
        """
        if self.apart != before.apart:
            fail_sums(self.what, "burned credits beyond the receipts", self.apart, before.apart)
        for name, was, is_ in (
            ("minted credits", before.minted, self.minted),
            ("what accounts paid by themselves", before.calls, self.calls),
        ):
            if is_ < was:
                fail_sums(self.what, name, is_, was)


class Ends(msgspec.Struct):
    """Where the records stand at one end of a segment."""

    heads: dict[int, tuple[str, bytes]] = {}
    """Name and last receipt of those who live, by process."""
    ended: int = 0
    sums: Sums = msgspec.field(default_factory=no_sums)


class Read(msgspec.Struct):
    """What a segment comes to, as far as it was read."""

    number: int
    key: bytes = b""
    """That signed it."""
    opening: Segment | None = None
    begin: Ends = msgspec.field(default_factory=Ends)
    end: Ends = msgspec.field(default_factory=Ends)
    last: bytes = b""
    """SHA-256 of the last statement."""
    signed: bytes = b""
    """That statement."""
    is_sealed: bool = False
    is_interrupted: bool = False
    """Whether the node was killed in it."""
    has_checkpoint: bool = False
    """Whether the statement that an auditor kept is in it."""
    grants: dict[str, Spending] = {}
    held: dict[str, int] = {}
    """What living processes have drawn at its end, by grant."""
    overruns: dict[str, Amount] = {}
    """By process."""
    allowed: Allowed | None = None
    first_books: Books | None = None
    last_books: Books | None = None
    batches: int = 0
    receipts: int = 0
    lines: int = 0
    t_ns: int = 0
    violation: tuple[str, str] | None = None
    """Code and message of the first one."""


def read_segment(
    folder: Path, number: int, key: bytes | None, since: Checkpoint | None = None
) -> Read:
    """Reads a segment of a node's records.

    Args:
        folder: of the records.
        number: of the segment.
        key: the public key that must have signed it; None takes the one in it.
        since: what an auditor kept of an earlier time.
    """
    read = Read(number)
    awaited = since.hash if since is not None and since.segment == number else b""
    there = folder / segment_name(number)
    what = f"{folder.name}/{there.name}"
    try:
        # In this order, a segment that is written to meanwhile is whole up to its last batch.
        seal = _read_seal(there / SEAL_FILE, f"{what}/{SEAL_FILE}")
        data = read_file(there / RECEIPTS_FILE)
        with SegmentEvents(there / EVENTS_FILE, f"{what}/{EVENTS_FILE}") as events:
            reader = SegmentReader(
                read, events, key=key, awaited=awaited, what=f"{what}/{RECEIPTS_FILE}"
            )
            try:
                reader.read(data)
            except BadReceipt as error:
                # Torn by whoever writes it now, or by a failure that the next opening tells of.
                if error.code != "MX1610" or seal is not None or reader.state is None:
                    raise
            assert reader.state is not None, "BUG: a segment without an opening; please report"
            read.last, read.end.heads = reader.state.last, _heads(reader.state)
            read.signed = reader.state.signed
            for chain in reader.state.chains.values():
                if grant := grant_of(chain.last.identity.account):
                    read.held[grant] = read.held.get(grant, 0) + drawn_by(chain.last)
            if seal is not None:
                _check_seal(seal, reader.state, events, f"{what}/{SEAL_FILE}")
                read.last, read.is_sealed = sha256(seal[0]).digest(), True
                read.signed, read.is_interrupted = seal[0], seal[1].interrupted
                read.has_checkpoint |= read.last == awaited
    except BadReceipt as error:
        read.violation = error.code, error.message
    return read


def _read_seal(path: Path, what: str) -> tuple[bytes, Seal] | None:
    try:
        data = files.read_file(path, SEAL_BYTES_MAX)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise BadReceipt(f"{what}: {error.strerror}", code="MX1602") from error
    return data, read_seal(read_sign1(data, what=what).payload, what=what)


def _check_seal(
    signed: tuple[bytes, Seal], state: Verified, events: SegmentEvents, what: str
) -> None:
    data, seal = signed
    check_sign1(read_sign1(data, what=what), state.opening.public_key, what=what)
    for name, says, is_ in (
        ("segment", seal.run_id.hex()[:16], state.run_id.hex()[:16]),
        ("batches", seal.batches, state.batches),
        ("receipts", seal.receipts, state.receipts),
        ("the last statement", seal.last.hex()[:16], state.last.hex()[:16]),
        ("bytes of events", seal.events_bytes, events.size),
    ):
        if says != is_:
            raise BadReceipt(f"{what}: {name}: signed was {says}, here is {is_}", code=SUMS_CODE)
    events.check_end()


class SegmentReader(Verifier):
    """Reads a segment's receipts as those of a run are read, and forgets who has ended.

    Args:
        read: what it comes to; changed.
        events: of the segment.
        key: see `Verifier`.
        awaited: hash of a statement that is to be in it; empty when none is.
        what: the file, for messages.
    """

    def __init__(
        self, read: Read, events: SegmentEvents, *, key: bytes | None, awaited: bytes, what: str
    ) -> None:
        super().__init__(key=key, what=what)
        self._awaited = awaited
        self._read = read
        self._events = events
        self._ended: list[Chain] = []
        """In this batch."""

    def _open(self, item: Item) -> Verified:
        state = super()._open(item)
        read, segment = self._read, state.opening.segment
        if segment is None:
            raise BadReceipt(f"{self._what}: of a run, not of a node", code="MX1602")
        if segment.number != read.number:
            raise BadReceipt(
                f"{self._what}: this is segment {segment_name(segment.number)}", code="MX1608"
            )
        read.opening, read.key = segment, state.opening.public_key
        read.has_checkpoint = state.last == self._awaited
        read.begin = Ends(_heads(state), segment.ended, dict(segment.sums))
        read.end = Ends(read.begin.heads, segment.ended, dict(segment.sums))
        return state

    def _receipt(self, state: Verified, data: bytes, leaf: bytes, what: str) -> Chain:
        chain = super()._receipt(state, data, leaf, what)
        if chain.last.ending is not None:
            self._ended.append(chain)
        return chain

    def _took(self, state: Verified, batch: Batch) -> None:
        read, standing = self._read, batch.standing
        what = f"{self._what}: batch {batch.number}"
        if standing is None:
            raise BadReceipt(f"{what}: it does not say how the node stood", code="MX1602")
        ended, self._ended = self._ended, []
        self._events.read_to(standing, ended)
        read.has_checkpoint |= state.last == self._awaited
        read.allowed = self._events.allowed
        count_ends(read.grants, ended)
        for event in self._events.of_grants:
            add_overrun(read.overruns, event.text("process"), overrun_of(event))
            if why := count_event(read.grants, event):
                raise BadReceipt(f"{what}: {why}", code=SUMS_CODE)
        for chain in ended:
            del state.chains[chain.last.identity.process]
            read.end.ended += 1
            add_credits(read.end.sums, chain.last.figures)
        if standing.books is not None:
            books = _check_books(standing.books, read.end.sums, state.chains, batch.t_ns, what)
            if read.last_books is not None:
                books.follow(read.last_books)
            read.first_books, read.last_books = read.first_books or books, books
        read.batches, read.receipts = state.batches, state.receipts
        read.lines, read.t_ns = self._events.lines, batch.t_ns


def _heads(state: Verified) -> dict[int, tuple[str, bytes]]:
    return {process: (chain.name, chain.head) for process, chain in state.chains.items()}


def _check_books(
    books: Mapping[str, int], ended: Sums, living: Mapping[int, Chain], t_ns: int, what: str
) -> Books:
    """Compares the ledger with the receipts of everybody who lives or ever did."""
    sums = dict(ended)
    for chain in living.values():
        add_credits(sums, chain.last.figures)
    balances = sums[CREDITS.key_of("balance")]
    total = sum(books[part] for part in _PARTS)
    if books["minted"] != total:
        fail_sums(what, "minted credits", books["minted"], total)
    # What waits for the answer to a request is a part of a balance, and set apart.
    if not books["leased"] <= balances <= books["leased"] + books["escrowed"]:
        fail_sums(what, "leased credits", books["leased"], balances)
    return Books(
        what=what,
        minted=books["minted"],
        t_ns=t_ns,
        apart=books["burned"] - sums[CREDITS.key_of("burned")],
        calls=books["commons"] + books["income"] - sum(sums[key] for key in _INFLOW),
    )


def fail_sums(what: str, name: str, says: int, is_: int) -> None:
    """Says which credits do not add up.

    Raises:
        BadReceipt: MX1612.
    """
    raise BadReceipt(f"{what}: not conserved: {name}: {says} is not {is_}", code=SUMS_CODE)
