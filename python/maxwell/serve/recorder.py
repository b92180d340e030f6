"""The daemon's audit log: events and signed receipts for every process's charges.

Each record is committed to the state database in the same transaction as the charges it describes,
then copied to segment files (`maxwell.records.segments`). `maxwell audit` verifies the segments.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell._native import ENGINE_VERSION, PRICE_TABLE_VERSION
from maxwell.node.receipts import Accounting, figures_of, identity_of
from maxwell.records.dates import Dates
from maxwell.records.events import event_line
from maxwell.records.outbox import Outbox
from maxwell.records.segments import Keep, Piece, SegmentFiles, segments_in, sweep
from maxwell.serve.lost import figures_of_lost
from maxwell.token.cbor import encode
from maxwell.token.key import run_signer
from maxwell.token.node_book import Lives, NodeBook, Place
from maxwell.token.receipt import decode_receipt
from maxwell.token.segment import Standing
from maxwell.token.tail import last_statement
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from concurrent.futures import Executor
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.energy import NodeReading
    from maxwell.market.accounts import Statement
    from maxwell.market.ledger import Ledger
    from maxwell.node.entry import Entry
    from maxwell.serve.store import Store
    from maxwell.token.cose import Signer

NS: Final = 1_000_000_000
EPOCH_NS: Final = 60 * NS
"""Minimum interval between receipts for a running process."""
PROCESSES_PER_EPOCH: Final = 240
"""Process count above which the receipt interval grows.

This caps the rate at 4 receipts (3 KB) per second, plus one per exit.
"""
BATCH_NS: Final = NS
"""Maximum time that events and final receipts wait to be signed."""
BATCH_BYTES: Final = 64 << 10
"""Size of pending events at which a batch is signed immediately."""
SEGMENT_BYTES: Final = 64 << 20
SEGMENT_NS: Final = 86_400 * NS
BACKLOG_BYTES_MAX: Final = 64 << 20
"""Maximum database backlog while segment files are unwritable; overflow is logged as a gap."""
LEFT_OUT: Final = frozenset({"sample", "income", "output"})
"""High-volume events to omit; receipts, the database and process logs already cover them."""


class Recorder(Accounting):
    """Writes the daemon's audit log.

    Args:
        store: the state database.
        folder: the audit log directory; created on the first write.
        keep: the retention policy.
        signer: overrides the user's signing key, for tests.
        dates: the wall clock.
        segment_bytes: size at which a segment is rotated.
        backlog_bytes: maximum backlog while segment files are unwritable.
        files: overrides the files in `folder`, for tests.
        executor: runs blocking disk I/O.

    Raises:
        ConfigError: MX1601 if the signing key is unavailable.
    """

    def __init__(
        self,
        store: Store,
        folder: Path,
        *,
        keep: Keep | None = None,
        signer: Signer | None = None,
        dates: Dates | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        backlog_bytes: int = BACKLOG_BYTES_MAX,
        files: SegmentFiles | None = None,
        executor: Executor | None = None,
    ) -> None:
        self._tell: Callable[[str], None] | None = None
        self._untold: list[str] = []
        if signer is None:
            signer, warning = run_signer()
            self._untold += [] if warning is None else [warning]
        self._folder = folder
        self._keep = keep or Keep()
        self._dates = dates or Dates()
        self._segment_bytes = segment_bytes
        self._backlog_bytes = backlog_bytes
        self._places = store.table("records", Place)
        lives = store.table("lives", Lives)
        place = self._places.load().get(0) or Place()
        self._files = files or SegmentFiles(folder)
        self._outbox = Outbox(
            store.table("outbox", Piece), self._files, self._warn, executor=executor
        )
        store.after_commit(self._outbox.committed)
        self._book = NodeBook(
            signer,
            place,
            lives.load(),
            lives,
            engine=ENGINE_VERSION,
            price_table=PRICE_TABLE_VERSION,
            version=__version__,
        )
        self._digest = sha256()
        self._piece = Piece(segment=0, events_at=0, receipts_at=0)
        self._key = 0
        """Outbox key of the current batch; 0 while the batch is empty."""
        self._bytes = 0
        """Size of the events in the current batch."""
        self._settled_ns = 0
        self._dropped = 0
        """Number of batches dropped since the last successful write."""
        self._dates.follow(place.t_ns)
        self._go_on(signer.public_key)

    def listen(self, warn: Callable[[str], None]) -> None:
        """Sets the warning callback and replays earlier warnings to it."""
        self._tell = warn
        untold, self._untold = self._untold, []
        for text in untold:
            warn(text)

    def _warn(self, text: str) -> None:
        self._untold.append(text) if self._tell is None else self._tell(text)

    # Recording.

    def event(self, name: str, fields: Mapping[str, object]) -> None:
        """Writes an event."""
        if name in LEFT_OUT:
            return
        line = event_line(name, self._dates.now_ns(), fields).decode()
        self._piece.lines.append(line)
        self._bytes += len(line)
        self._changed()
        if self._bytes >= BATCH_BYTES:
            self._sign()

    def placed(self, entry: Entry) -> None:
        """Registers a process whose lease was just opened."""
        if not self._book.knows(entry.pid):
            self._book.introduce(entry.pid, identity_of(entry).encoded(), self._dates.now_ns())

    def epoch(
        self,
        t_ns: int,
        entries: list[Entry],
        slots: Mapping[int, Slot],
        ledger: Ledger,
        reading: NodeReading,
    ) -> None:
        """Writes a receipt for every running process, if due; see `Accounting`."""
        del t_ns
        now_ns = self._dates.now_ns()
        length_ns = EPOCH_NS * max(1, -(-len(entries) // PROCESSES_PER_EPOCH))
        if now_ns < self._settled_ns + length_ns:
            return
        self._settled_ns = now_ns
        for entry in entries:
            self._add(entry, slots[entry.pid], ledger, reading, None)
        books = msgspec.structs.asdict(ledger.totals({}))
        self._sign(books | {"income": ledger.income_paid()})

    def end(
        self,
        t_ns: int,
        entry: Entry,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str,
    ) -> None:
        """Writes a process's final receipt. Its lease must already be closed."""
        del t_ns
        self._add(entry, slot, ledger, reading, ending)

    def lost(
        self, process: int, books: Statement, slot: Slot | None, *, name: str, reason: str
    ) -> None:
        """Writes the final receipt and exit event of a process lost in a daemon crash.

        Call in the transaction that closes its lease.

        Args:
            process: the process ID in the lease.
            books: the ledger statement after the lease was closed.
            slot: the last meter reading; None if lost, as after a power failure.
            name: the process name for the exit event.
            reason: the reason for the exit event.
        """
        if self._book.knows(process):
            self._make(process, figures_of_lost(self._book.last(process), books, slot), "lost")
        self.event("died", {"process": name, "outcome": "lost", "reason": reason})

    def turn(self) -> None:
        """Signs pending records and rotates the segment if it is full or old."""
        place, now_ns = self._book.place, self._dates.now_ns()
        if self._key and now_ns - place.t_ns >= BATCH_NS:
            self._sign()
            if self._outbox.backlog_bytes > self._backlog_bytes or self._outbox.is_removed:
                gap = self._give_up()
                self._begin_segment(gap)
                self._warn(f"the node's records have a gap: {gap}")
        size = place.receipts_bytes - place.opening_bytes + place.events_bytes
        is_old = now_ns - place.opened_ns >= SEGMENT_NS and place.batches
        if size >= self._segment_bytes or is_old:
            self._finish_segment()
            self._begin_segment()

    def stop(self) -> None:
        """Signs pending records and seals the segment. The next commit persists both."""
        self._finish_segment()

    # Segments.

    def _go_on(self, public_key: bytes) -> None:
        """Starts a new segment and carries over the previous boot's unsigned records."""
        place = self._book.place
        left = [key for key, piece in self._outbox.pieces.items() if not piece.is_signed]
        pieces = [self._outbox.pieces[key] for key in left]
        for key in left:
            self._outbox.drop(key)
        gap = self._find_newer()
        if not gap:
            self._outbox.work()
            if self._outbox.is_removed:
                gap = self._give_up()
                self._warn(f"the node's records have a gap: {gap}")
            elif not place.is_sealed and place.public_key == public_key:
                self._seal(interrupted=True)
        place.starts += 1
        self._begin_segment(gap)
        for piece in pieces:
            for raw in piece.receipts:
                receipt = decode_receipt(raw, what="a receipt of the node's store")
                ending = receipt.ending
                self._make(receipt.identity.process, receipt.figures, ending, receipt.to_ns)
            self._piece.lines += piece.lines
            self._changed()

    def _find_newer(self) -> str:
        """Skips segments newer than a restored database; returns the gap's reason, if any."""
        place = self._book.place
        newest = max(segments_in(self._folder), default=0)
        there = self._folder / f"{place.segment:06}" / "receipts.cbor"
        is_longer = there.is_file() and there.stat().st_size > place.receipts_bytes
        if newest <= place.segment and not is_longer:
            return ""
        for key in list(self._outbox.pieces):
            self._outbox.drop(key)
        place.last = last_statement(self._folder, newest)
        place.segment = newest
        return "the node went on from a backup of its books"

    def _begin_segment(self, gap: str = "") -> None:
        place, previous = self._book.place, self._book.place.last
        statement, carried = self._book.open(self._dates.now_ns(), epoch_ns=EPOCH_NS, gap=gap)
        item = encode([statement, carried])
        place.receipts_bytes = place.opening_bytes = len(item)
        self._digest = sha256()
        self._places[0] = place
        opening = Piece(
            segment=place.segment, events_at=0, receipts_at=0, item=item, previous=previous
        )
        self._outbox.put(opening)
        self._next_piece()
        # Retain segments that the outbox still has to append to.
        first = next(iter(self._outbox.pieces.values())).segment
        sweep(self._folder, self._keep, current=first, now_ns=self._dates.now_ns())

    def _finish_segment(self) -> None:
        if self._key:
            self._sign()
        self._seal(interrupted=False)

    def _seal(self, *, interrupted: bool) -> None:
        place, previous = self._book.place, self._book.place.last
        seal = self._book.seal(self._dates.now_ns(), interrupted=interrupted)
        self._places[0] = place
        self._outbox.put(
            Piece(
                segment=place.segment,
                events_at=place.events_bytes,
                receipts_at=place.receipts_bytes,
                seal=seal,
                previous=previous,
            )
        )

    def _give_up(self) -> str:
        """Drops unwritten batches and returns a gap description for the next segment."""
        place, outbox = self._book.place, self._outbox
        keys = outbox.unwritten()
        first = outbox.pieces[keys[0]]
        with suppress(OSError):
            self._files.cut(
                first.segment, events_bytes=first.events_at, receipts_bytes=first.receipts_at
            )
        for key in keys:
            outbox.drop(key)
        # If a segment's header was never written, the next inherits its number and drop count.
        is_opening = first.receipts_at == 0
        place.segment = first.segment - is_opening
        place.last = first.previous
        self._dropped = len(keys) + (self._dropped if is_opening else 0)
        why = outbox.failure or "the node's database is not written"
        outbox.failure, outbox.is_removed = None, False
        return f"{self._dropped:,} batches could not be written: {why}"

    # Batches.

    def _add(
        self, entry: Entry, slot: Slot, ledger: Ledger, reading: NodeReading, ending: str | None
    ) -> None:
        self.placed(entry)
        figures = figures_of(slot, ledger.statement(entry.pid), reading, entry)
        self._make(entry.pid, figures, ending)

    def _make(
        self,
        process: int,
        figures: Mapping[int, Mapping[int, int | str]],
        ending: str | None,
        t_ns: int | None = None,
    ) -> None:
        raw = self._book.add(process, t_ns or self._dates.now_ns(), figures, ending=ending)
        self._piece.receipts.append(raw)
        self._changed()

    def _changed(self) -> None:
        if self._key:
            self._outbox.changed(self._key)
        else:
            self._key = self._outbox.put(self._piece)

    def _next_piece(self) -> None:
        place = self._book.place
        self._piece = Piece(
            segment=place.segment,
            events_at=place.events_bytes,
            receipts_at=place.receipts_bytes,
            previous=place.last,
        )
        self._key = self._bytes = 0

    def _sign(self, books: dict[str, int] | None = None) -> None:
        """Signs the current batch, optionally including the ledger totals in `books`."""
        piece, place = self._piece, self._book.place
        events = "".join(piece.lines).encode()
        self._digest.update(events)
        standing = Standing(
            events_bytes=place.events_bytes + len(events),
            events_hash=self._digest.digest(),
            books=books,
        )
        statement, receipts = self._book.batch(self._dates.now_ns(), standing)
        piece.item, piece.receipts = encode([statement, receipts]), []
        place.receipts_bytes += len(piece.item)
        self._places[0] = place
        self._changed()
        self._next_piece()
