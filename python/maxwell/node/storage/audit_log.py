"""The daemon's audit log: events and signed receipts for every process's charges.

Each record is committed to the state database in the same transaction as the charges it describes,
then copied to segment files (`maxwell.records.segments`). `maxwell audit` verifies the segments.

Here a *batch* is a group of events and receipts under one signature, not a batch of tasks. The
*outbox* holds the committed batches until they are in a file. A process's receipts form a *chain*.
A *segment* is a numbered directory of log files, which a signed *seal* closes. Each signature
covers the hash of the previous one, so a loss of batches is stated as a *gap*.

Records collect in `_batch`, which is put in the outbox while still unsigned, so that each commit
stores it. `_sign` closes it. `turn` does so every second, and rotates segments. `_book` signs, and
its `position` is the end of the log, including the batches that are still in the outbox.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell._native import ENGINE_VERSION, PRICE_TABLE_VERSION
from maxwell.config.job_names import unqualified_name
from maxwell.engine.core.receipt_hooks import Accounting
from maxwell.engine.subsystems.receipts import identity_of, receipt_values
from maxwell.errors import MaxwellError
from maxwell.market.receipts.cbor import encode
from maxwell.market.receipts.key import run_signer
from maxwell.market.receipts.log_segment_signatures import BatchState
from maxwell.market.receipts.node_writer import NO_HASH, ChainRow, LogPosition, NodeReceiptWriter
from maxwell.market.receipts.receipt import decode_receipt
from maxwell.market.receipts.store import read_file, read_items
from maxwell.node.storage.recovery import lost_receipt_values
from maxwell.node.storage.result_signer import ResultSigner
from maxwell.records.events import event_line
from maxwell.records.exit_status import NODE_CRASH
from maxwell.records.node_clock import NodeClock
from maxwell.records.outbox import Outbox
from maxwell.records.run_directory import RECEIPTS_FILE
from maxwell.records.segments import (
    SEAL_FILE,
    LogChunk,
    RetentionPolicy,
    SegmentFiles,
    list_segments,
    prune_segments,
    segment_name,
)
from maxwell.units import NS_PER_S
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from concurrent.futures import Executor
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.energy import NodeReading
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger
    from maxwell.market.receipts.cose import Signer
    from maxwell.node.storage.database import Store
    from maxwell.node.storage.redo_log import RedoLog
    from maxwell.records.ledger_types import ProcessStatement
    from maxwell.records.run_metrics import ProcessRecord

EPOCH_NS: Final = 60 * NS_PER_S
"""Minimum interval between receipts for a running process."""
PROCESSES_PER_EPOCH: Final = 240
"""Process count above which the receipt interval grows.

This caps the rate at 4 receipts (3 KB) per second, plus one per exit.
"""
BATCH_NS: Final = NS_PER_S
"""Maximum time that events and final receipts wait to be signed."""
BATCH_BYTES: Final = 16 << 10
"""Size of pending events at which a batch is signed immediately.

Every database commit encodes the unsigned batch again, so a large one slows down short jobs.
"""
_CHUNK_BLOCK_BYTES: Final = 8 << 10
"""A stored batch grows in such steps, so that most commits write only the page with new events."""
SEGMENT_BYTES: Final = 64 << 20
SEGMENT_NS: Final = 86_400 * NS_PER_S
BACKLOG_BYTES_MAX: Final = 64 << 20
"""Maximum database backlog while segment files are unwritable; overflow is logged as a gap."""
OMITTED_EVENTS: Final = frozenset({"sample", "income", "output"})
"""High-volume events to omit; receipts, the database and process logs already cover them."""


def with_short_name(fields: dict[str, object]) -> dict[str, object]:
    """Returns an event's fields with the process named as its owner knows it."""
    process = fields.get("process")
    if isinstance(process, str) and (short := unqualified_name(process)) != process:
        return fields | {"process": short, "qualified_name": process}
    return fields


class AuditLog(Accounting):
    """Writes the daemon's audit log.

    Args:
        directory: the audit log directory; created on the first write.
        signer: overrides the user's signing key, for tests.
        segment_bytes: size at which a segment is rotated.
        backlog_bytes: maximum backlog while segment files are unwritable.
        files: overrides the files in `directory`, for tests.
        executor: runs blocking disk I/O.
        has_score: whether the node belongs to a run, whose results each commit then signs too.

    Raises:
        ConfigError: MX1601 if the signing key is unavailable.
    """

    def __init__(
        self,
        store: Store,
        directory: Path,
        *,
        keep: RetentionPolicy | None = None,
        signer: Signer | None = None,
        clock: NodeClock | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        backlog_bytes: int = BACKLOG_BYTES_MAX,
        files: SegmentFiles | None = None,
        executor: Executor | None = None,
        has_score: bool = False,
    ) -> None:
        self._on_warning: Callable[[str], None] | None = None
        self._pending_warnings: list[str] = []
        if signer is None:
            signer, warning = run_signer()
            self._pending_warnings += [] if warning is None else [warning]
        self._directory = directory
        self._retention = keep or RetentionPolicy()
        self._clock = clock or NodeClock(store.clock)
        self._segment_bytes = segment_bytes
        self._backlog_bytes = backlog_bytes
        self._positions = store.table("records", LogPosition)
        chains = store.table("lives", ChainRow)
        position = self._positions.load().get(0) or LogPosition()  # Where the log ends.
        self._files = files or SegmentFiles(directory)
        chunks = store.table("outbox", LogChunk, block_bytes=_CHUNK_BLOCK_BYTES)
        self._outbox = Outbox(chunks, self._files, self._warn, executor=executor)
        store.after_commit(self._outbox.on_commit)
        self._book = NodeReceiptWriter(
            signer,
            position,
            chains.load(),
            chains,
            engine=ENGINE_VERSION,
            price_table=PRICE_TABLE_VERSION,
            version=__version__,
            has_score=has_score,
        )
        self._digest = sha256()  # Of all signed events in the current segment.
        self._batch = LogChunk(segment=0, events_at=0, receipts_at=0)
        self._key = 0
        """Key of the current batch in the outbox; 0 if the batch is empty."""
        self._bytes = 0
        """Size of the events in the current batch."""
        self._settled_ns = 0  # When the running processes last got receipts.
        self._dropped = 0
        """Number of batches dropped since the last successful write."""
        self._clock.advance_timestamps(position.t_ns)
        self._resume(signer.public_key)
        self._results = ResultSigner(store, signer, position) if has_score else None

    def protect(self, redo: RedoLog) -> None:
        """Authenticates the redo log's records, if the node belongs to a run."""
        if self._results is not None:
            self._results.protect(redo)

    def on_log_extended(self, pid: int) -> None:
        """Has a run's node sign an exited process's log again."""
        if self._results is not None:
            self._results.on_log_extended(pid)

    def set_warning_handler(self, warn: Callable[[str], None]) -> None:
        self._on_warning = warn
        pending, self._pending_warnings = self._pending_warnings, []
        for text in pending:
            warn(text)

    def _warn(self, text: str) -> None:
        self._pending_warnings.append(text) if self._on_warning is None else self._on_warning(text)

    # Recording.

    def event(self, name: str, *occurrences: Mapping[str, object]) -> None:
        """Writes an event for each set of fields."""
        if name in OMITTED_EVENTS:
            return
        now_ns = self._clock.timestamp_ns()
        lines = [event_line(name, now_ns, fields).decode() for fields in occurrences]
        self._batch.lines += lines
        self._bytes += sum(map(len, lines))
        self._changed()
        if self._bytes >= BATCH_BYTES:
            self._sign()

    def placed(self, entry: ProcessEntry) -> None:
        """Starts a receipt chain for a newly funded process, unless the chain already exists."""
        if not self._book.has_chain(entry.pid):
            self._book.start_chain(
                entry.pid, identity_of(entry).encoded(), self._clock.timestamp_ns()
            )

    def is_due(self, live_count: int) -> bool:
        length_ns = EPOCH_NS * max(1, -(-live_count // PROCESSES_PER_EPOCH))
        return self._clock.timestamp_ns() >= self._settled_ns + length_ns

    def epoch(
        self,
        t_ns: int,
        entries: list[ProcessEntry],
        slots: Mapping[int, Slot],
        ledger: Ledger,
        reading: NodeReading,
    ) -> None:
        """Writes a receipt for every running process, if due; see `Accounting`."""
        del t_ns
        if not self.is_due(len(entries)):
            return
        self._settled_ns = self._clock.timestamp_ns()
        for entry in entries:
            self._add(entry, slots[entry.pid], ledger, reading, None)
        totals = msgspec.structs.asdict(ledger.totals({}))
        self._sign(totals | {"income": ledger.income_paid()}, ledger.sums.gpu_minted)

    def end(
        self,
        t_ns: int,
        entry: ProcessEntry,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str,
    ) -> None:
        """Writes a process's final receipt. The ledger must have settled its final charges."""
        del t_ns
        self._add(entry, slot, ledger, reading, ending)

    def lost(
        self,
        process: int,
        statement: ProcessStatement,
        slot: Slot | None,
        *,
        name: str,
        record: ProcessRecord | None = None,
    ) -> None:
        """Writes the final receipt and exit event of a process lost in a daemon crash.

        Call in the transaction that settles its final charges.

        Args:
            process: the process's ID in the ledger.
            slot: the process's last usage counters; None if they were lost, as in a power failure.
        """
        if self._book.has_chain(process):
            self._add_receipt(
                process,
                lost_receipt_values(self._book.last(process), statement, slot, record),
                "lost",
            )
        fields = {"outcome": "lost", "cause": NODE_CRASH.cause, "reason": NODE_CRASH.reason}
        self.event("died", {"process": name, **fields})

    def turn(self) -> None:
        """Signs pending records if due, and rotates the log files if they are too large or old."""
        position, now_ns = self._book.position, self._clock.timestamp_ns()
        if self._key and now_ns - position.t_ns >= BATCH_NS:
            self._sign()
            if self._outbox.backlog_bytes > self._backlog_bytes or self._outbox.is_removed:
                gap = self._drop_unwritten()
                self._begin_segment(gap)
                self._warn(f"the audit log has a gap: {gap}")
        size = position.receipts_bytes - position.opening_bytes + position.events_bytes
        is_old = now_ns - position.opened_ns >= SEGMENT_NS and position.batches
        if size >= self._segment_bytes or is_old:
            self._finish_segment()
            self._begin_segment()

    def stop(self) -> None:
        """Signs pending records and marks the current log segment as complete.

        The next database commit persists both changes.
        """
        self._finish_segment()

    # Segments.

    def _resume(self, public_key: bytes) -> None:
        """Starts a new log segment, including records left unsigned when the daemon stopped."""
        position = self._book.position
        left = [key for key, batch in self._outbox.chunks.items() if not batch.is_signed]
        batches = [self._outbox.chunks[key] for key in left]
        for key in left:
            self._outbox.drop(key)
        gap = self._skip_newer_segments()
        if not gap:
            self._outbox.flush()
            if self._outbox.is_removed:
                gap = self._drop_unwritten()
                self._warn(f"the audit log has a gap: {gap}")
            elif not position.is_sealed and position.public_key == public_key:
                self._seal(interrupted=True)
        position.starts += 1
        self._begin_segment(gap)
        for batch in batches:
            for raw in batch.receipts:
                receipt = decode_receipt(raw, what="a receipt in the state database")
                ending = receipt.ending
                self._add_receipt(receipt.identity.process, receipt.figures, ending, receipt.to_ns)
            self._batch.lines += batch.lines
            self._changed()

    def _skip_newer_segments(self) -> str:
        """Advances the log position past audit files that are newer than the restored backup.

        Returns the reason to record for the gap, or an empty string if nothing was skipped.
        """
        position = self._book.position
        newest = max(list_segments(self._directory), default=0)
        path = self._directory / f"{position.segment:06}" / "receipts.cbor"
        is_longer = path.is_file() and path.stat().st_size > position.receipts_bytes
        if newest <= position.segment and not is_longer:
            return ""
        for key in list(self._outbox.chunks):
            self._outbox.drop(key)
        position.last = last_statement_hash(self._directory, newest)
        position.segment = newest
        return "the node was restored from a database backup"

    def _begin_segment(self, gap: str = "") -> None:
        position, previous = self._book.position, self._book.position.last
        statement, carried = self._book.open(self._clock.timestamp_ns(), epoch_ns=EPOCH_NS, gap=gap)
        item = encode([statement, carried])
        position.receipts_bytes = position.opening_bytes = len(item)
        self._digest = sha256()
        self._positions[0] = position
        opening = LogChunk(
            segment=position.segment, events_at=0, receipts_at=0, item=item, previous=previous
        )
        self._outbox.put(opening)
        self._next_batch()
        # Retain segments that the outbox still has to append to.
        first = next(iter(self._outbox.chunks.values())).segment
        prune_segments(self._directory, self._retention, current=first, clock=self._clock)

    def _finish_segment(self) -> None:
        if self._key:
            self._sign()
        self._seal(interrupted=False)

    def _seal(self, *, interrupted: bool) -> None:
        position, previous = self._book.position, self._book.position.last
        seal = self._book.seal(self._clock.timestamp_ns(), interrupted=interrupted)
        self._positions[0] = position
        self._outbox.put(
            LogChunk(
                segment=position.segment,
                events_at=position.events_bytes,
                receipts_at=position.receipts_bytes,
                seal=seal,
                previous=previous,
            )
        )

    def _drop_unwritten(self) -> str:
        """Discards records not yet written to the log files, and returns a gap description."""
        position, outbox = self._book.position, self._outbox
        keys = outbox.unwritten()
        first = outbox.chunks[keys[0]]
        with suppress(OSError):
            self._files.truncate(
                first.segment, events_bytes=first.events_at, receipts_bytes=first.receipts_at
            )
        for key in keys:
            outbox.drop(key)
        # If a segment's header was never written, the next inherits its number and drop count.
        is_opening = first.receipts_at == 0
        position.segment = first.segment - is_opening
        position.last = first.previous
        self._dropped = len(keys) + (self._dropped if is_opening else 0)
        why = outbox.failure or "the state database is not writable"
        outbox.failure, outbox.is_removed = None, False
        return f"{self._dropped:,} batches could not be written: {why}"

    # Batches.

    def _add(
        self,
        entry: ProcessEntry,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str | None,
    ) -> None:
        self.placed(entry)
        values = receipt_values(slot, ledger.statement(entry.pid), reading, entry)
        self._add_receipt(entry.pid, values, ending)

    def _add_receipt(
        self,
        process: int,
        values: Mapping[int, Mapping[int, int | str]],
        ending: str | None,
        t_ns: int | None = None,
    ) -> None:
        raw = self._book.add(process, t_ns or self._clock.timestamp_ns(), values, ending=ending)
        self._batch.receipts.append(raw)
        self._changed()

    def _changed(self) -> None:
        if self._key:
            self._outbox.mark_changed(self._key)
        else:
            self._key = self._outbox.put(self._batch)

    def _next_batch(self) -> None:
        position = self._book.position
        self._batch = LogChunk(
            segment=position.segment,
            events_at=position.events_bytes,
            receipts_at=position.receipts_bytes,
            previous=position.last,
        )
        self._key = self._bytes = 0

    def _sign(self, totals: dict[str, int] | None = None, gpu_minted: int = 0) -> None:
        batch, position = self._batch, self._book.position
        events = "".join(batch.lines).encode()
        self._digest.update(events)
        batch_state = BatchState(
            events_bytes=position.events_bytes + len(events),
            events_hash=self._digest.digest(),
            books=totals,
            gpu_minted=gpu_minted,
        )
        statement, receipts = self._book.batch(self._clock.timestamp_ns(), batch_state)
        batch.item, batch.receipts = encode([statement, receipts]), []
        position.receipts_bytes += len(batch.item)
        self._positions[0] = position
        self._changed()
        self._next_batch()


def last_statement_hash(directory: Path, segment: int) -> bytes:
    """Returns the SHA-256 of a log segment's last complete signed record, or zeros if none."""
    segment_dir = directory / segment_name(segment)
    try:
        return sha256((segment_dir / SEAL_FILE).read_bytes()).digest()
    except OSError:
        pass
    last = NO_HASH
    try:
        for item in read_items(read_file(segment_dir / RECEIPTS_FILE), what=RECEIPTS_FILE):
            last = sha256(item.statement).digest()
    except MaxwellError:
        pass  # the file is truncated, missing or invalid
    return last
