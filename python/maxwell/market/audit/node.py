"""Implements `maxwell audit` for a daemon's audit log, which is split into segments.

The log may span restarts and contain gaps. Segments are verified independently, in parallel for
large logs. This module checks that each segment continues the previous segment. Memory use does not
grow with the number of segments. The daemon may keep running during the audit: the segment that it
is writing is checked up to the last complete batch of receipts.
"""

from __future__ import annotations

import os
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime
from functools import partial
from multiprocessing import get_context
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.audit.overruns import add_overrun, overrun_warnings
from maxwell.market.audit.result import Audit, Check
from maxwell.market.audit.verify_credit_supply import MintSnapshot, SupplyAuditor
from maxwell.market.audit.verify_grants import GrantAuditor
from maxwell.market.audit.verify_segment import (
    SUMS_CODE,
    LedgerSnapshot,
    SegmentResult,
    read_segment,
)
from maxwell.market.receipts.checkpoint import Checkpoint
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.fields import CREDITS
from maxwell.market.receipts.key import format_public_key
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE
from maxwell.records.segments import UNIX_TIME_MIN_NS, list_segments, segment_name
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Iterator
    from concurrent.futures import Future
    from pathlib import Path


SHARED_BYTES: Final = 8 << 20
"""Minimum log size for a parallel audit. Below it, starting workers costs more than it saves."""


class AuditState(msgspec.Struct):
    """Audit state accumulated over the segments read so far."""

    first: SegmentResult | None = None
    before: SegmentResult | None = None  # The latest segment so far.
    snapshot: LedgerSnapshot | None = None  # The latest signed totals of the ledger.
    segments: int = 0
    batches: int = 0
    receipts: int = 0
    lines: int = 0
    t_ns: int = 0
    """Timestamp of the last batch."""
    gaps: list[str] = []
    overruns: dict[str, Amount] = {}
    grants: GrantAuditor = msgspec.field(default_factory=GrantAuditor)
    supply: SupplyAuditor = msgspec.field(default_factory=SupplyAuditor)
    has_checkpoint: bool = False
    has_score: bool = False


def segment_files(directory: Path) -> list[Path]:
    """Returns the receipt files of a node's records, the newest first."""
    return [
        directory / segment_name(number) / RECEIPTS_FILE
        for number in reversed(list_segments(directory))
    ]


def audit_records(
    directory: Path, audit: Audit, *, key: bytes | None, since: Checkpoint | None = None
) -> bool:
    """Verifies a node's records and adds the passed checks to `audit`.

    Args:
        key: the expected public key; None trusts the key in the records.
        since: a checkpoint from an earlier audit. History up to it must be unchanged.

    Returns:
        Whether the node belongs to a run that is saved with a signed score.

    Raises:
        BadReceipt: on the first violation.
    """
    state = AuditState()
    try:
        for read in _read_all(directory, key, since):
            _add_segment(state, read)
        if since is not None:
            _check_checkpoint(state, since)
    except BadReceipt:
        _add_receipt_checks(audit, state)
        raise
    if state.first is None:
        raise BadReceipt(f"{directory.name}: no signed records found", code="MX1610")
    _add_receipt_checks(audit, state)
    _add_final_checks(audit, state)
    return state.has_score


def _check_checkpoint(state: AuditState, since: Checkpoint) -> None:
    """Checks that the records contain the auditor's checkpoint.

    Raises:
        BadReceipt: MX1604 if this node did not sign it; MX1608 if no segment contains it.
    """
    if state.first is None or state.before is None:
        return
    statement = read_sign1(since.statement, what="the checkpoint")
    check_sign1(statement, state.first.key, what="the checkpoint")
    if state.has_checkpoint:
        return
    name = segment_name(since.segment)
    if since.segment < state.first.number:
        why = f"segment {name} has been deleted; use a newer checkpoint"
    elif since.segment > state.before.number:
        why = f"the records end before segment {name}"
    else:
        why = f"segment {name} was truncated or rewritten"
    raise BadReceipt(f"checkpoint not found in the records: {why}", code="MX1608")


def _read_all(
    directory: Path, key: bytes | None, since: Checkpoint | None
) -> Iterator[SegmentResult]:
    """Verifies every segment and yields the results in order."""
    read = partial(_read_one, directory, key=key, since=since)
    numbers = list_segments(directory)
    cores = len(os.sched_getaffinity(0))
    size = sum(path.stat().st_size for path in segment_files(directory) if path.is_file())
    if cores == 1 or len(numbers) == 1 or size < SHARED_BYTES:
        yield from filter(None, map(read, numbers))
        return
    # The default method runs the caller's main module again, and imports modules from the
    # working directory.
    with ProcessPoolExecutor(min(cores, len(numbers)), get_context("fork")) as pool:
        pending: deque[Future[SegmentResult | None]] = deque()
        try:
            for number in numbers:
                pending.append(pool.submit(read, number))
                if len(pending) > 2 * cores:
                    yield from filter(None, [pending.popleft().result()])
            while pending:
                yield from filter(None, [pending.popleft().result()])
        finally:
            pool.shutdown(cancel_futures=True)


def _read_one(
    directory: Path, number: int, *, key: bytes | None, since: Checkpoint | None
) -> SegmentResult | None:
    """Verifies a segment; returns None if the daemon just deleted it or is still creating it."""
    try:
        return read_segment(directory, number, key, since)
    except ConfigError:
        numbers = list_segments(directory)
        if not numbers or number < numbers[0] or (number == numbers[-1] and len(numbers) > 1):
            return None
        name = f"{directory.name}/{segment_name(number)}/{RECEIPTS_FILE}"
        return SegmentResult(number, violation=(SUMS_CODE, f"{name} is missing"))


def _add_segment(state: AuditState, read: SegmentResult) -> None:
    """Checks that a segment is valid and continues the previous one, then adds it to `state`."""
    before, opening = state.before, read.opening
    if before is not None and read.number != before.number + 1:
        raise BadReceipt(
            f"segment {segment_name(before.number + 1)} is missing: {segment_name(read.number)} "
            f"follows {segment_name(before.number)}",
            code="MX1608",
        )
    if opening is not None:
        if before is not None:
            _check_continuity(before, read, opening.previous, gap=opening.gap)
        if opening.gap:
            state.gaps.append(f"before segment {segment_name(read.number)}: {opening.gap}")
            state.snapshot = None  # restoring a backup rolls the ledger totals back
    state.first = state.first or read
    state.before = read
    state.segments += 1
    state.batches += read.batches
    state.receipts += read.receipts
    state.lines += read.lines
    state.t_ns = read.t_ns or state.t_ns
    state.has_checkpoint |= read.has_checkpoint
    state.has_score |= read.has_score
    if read.violation is not None:
        code, message = read.violation
        raise BadReceipt(message, code=code)
    for process, overrun in read.overruns.items():
        add_overrun(state.overruns, process, overrun)
    if read.first_snapshot is not None:
        if read.number == 1 and read.first_snapshot.unaccounted:
            raise BadReceipt(
                f"{read.first_snapshot.what}: not conserved: "
                f"{read.first_snapshot.unaccounted} credits were burned without a receipt",
                code=SUMS_CODE,
            )
        if state.snapshot is not None:
            read.first_snapshot.check_follows(state.snapshot)
        state.snapshot = read.last_snapshot
    counts = [
        b and MintSnapshot(b.minted, b.t_ns, b.gpu_minted)
        for b in (read.first_snapshot, read.last_snapshot)
    ]
    what = f"segment {segment_name(read.number)}"
    state.supply.adopt(read.adopted_credits)
    state.supply.add_segment(read.allowed, *counts, is_first=read.number == 1, what=what)
    is_complete = not (read.is_interrupted or (opening is not None and opening.gap))
    state.grants.add_segment(read.grants, read.held, is_complete=is_complete, what=what)


def _check_continuity(
    before: SegmentResult, read: SegmentResult, previous: bytes, *, gap: str
) -> None:
    name, earlier = segment_name(read.number), segment_name(before.number)
    if read.key != before.key:
        raise BadReceipt(
            f"segment {name} was signed with {format_public_key(read.key)}, expected "
            f"{format_public_key(before.key)}",
            code="MX1605",
        )
    if not (before.is_sealed or gap):
        raise BadReceipt(f"segment {earlier} is not sealed", code="MX1611")
    if previous != before.last:
        raise BadReceipt(
            f"segment {name} does not follow the last statement of {earlier}", code="MX1608"
        )
    if gap:
        return  # the node declared and signed this gap
    ended, begun = before.end, read.begin
    for process in ended.heads.keys() | begun.heads.keys():
        if ended.heads.get(process) != begun.heads.get(process):
            process_name = (ended.heads.get(process) or begun.heads[process])[0]
            raise BadReceipt(
                f"the latest receipt of {process_name!r} differs between the end of segment "
                f"{earlier} and the start of segment {name}",
                code="MX1607",
            )
    if (ended.ended, ended.sums) != (begun.ended, begun.sums):
        raise BadReceipt(
            f"the initial totals of segment {name} do not match the previous segment",
            code=SUMS_CODE,
        )


def _add_receipt_checks(audit: Audit, state: AuditState) -> None:
    if state.first is None or state.before is None or not state.first.key:
        return
    audit.key = format_public_key(state.first.key)
    end = state.before.end
    processes = end.ended - state.first.begin.ended + len(end.heads)
    audit.checks += [
        audit.key_check(),
        Check(
            "receipts",
            f"{state.receipts:,} receipts of {processes:,} processes in {state.batches:,} batches, "
            f"until {format_timestamp(state.t_ns)}: signatures, chains and totals are valid",
        ),
    ]


def _add_final_checks(audit: Audit, state: AuditState) -> None:
    """Records in `audit` the checks that cover the whole log. Call after all segments pass."""
    assert state.first is not None, "expected at least one segment"
    assert state.before is not None, "expected at least one segment"
    assert state.before.opening is not None, "a verified segment must have a header"
    before, after = state.first.begin.sums, state.before.end.sums
    audit.add_receipt_credits(
        {field.name: after.get(field.key, 0) - before.get(field.key, 0) for field in CREDITS.fields}
    )
    segments = f"{state.segments:,} consecutive" if state.segments > 1 else "1"
    older = state.first.number - 1
    if older:
        ended = state.first.begin.ended
        segments += f"; {older:,} older segments were deleted, with {ended:,} processes"
    starts = _times(state.before.opening.starts)
    audit.checks.append(Check("segments", f"{segments}; the node was started {starts}"))
    if state.snapshot is not None:
        minted = state.snapshot.minted
        audit.checks.append(Check("books", f"totals match; {minted} credits minted are conserved"))
    if state.grants.open_count or state.grants.ended:
        grants = f"{state.grants.open_count:,} active and {state.grants.ended:,} closed"
        audit.checks.append(Check("grants", f"{grants}; none is overspent"))
    audit.checkpoint = str(Checkpoint(state.before.number, state.before.signed))
    audit.checks.append(
        Check("events", f"{state.lines:,} lines of {EVENTS_FILE} match the receipts")
    )
    audit.warnings = overrun_warnings(state.overruns)
    if state.gaps:
        audit.checks.append(Check("gaps", f"reported by the node: {'; '.join(state.gaps)}"))


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count:,} times")


def format_timestamp(t_ns: int) -> str:
    """Formats a timestamp as elapsed seconds for a run, or as a UTC date for a daemon.

    >>> format_timestamp(2_500_000_000), format_timestamp(1_700_000_000_000_000_000)
    ('2.5 s', '2023-11-14 22:13:20 UTC')
    """
    if t_ns < UNIX_TIME_MIN_NS:
        return f"{t_ns / NS_PER_S:g} s"
    return f"{datetime.fromtimestamp(t_ns // NS_PER_S, UTC):%Y-%m-%d %H:%M:%S} UTC"
