"""Makes up for what is missing from the replicas of a ledger that earlier releases stored.

A gap shows only beside another version of the same ledger, so decoding cannot fill it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.node.replication.replica import Replica
    from maxwell.node.storage.task_store import BatchRecord
    from maxwell.records.api.daily_usage import UsageRow


def drop_uncharged_calls(base: Replica, theirs: Replica) -> None:
    """Forgets the calls in flight of `base` if its adopter, as in 0.2.0, has not charged them."""
    if not any(row.unconfirmed_microusd for row in theirs.usage.values()):
        base.in_flight = {}


def clamp_unconfirmed(merged: UsageRow) -> None:
    """Undoes the apparent decrease from a replica that is too old to have these counters."""
    merged.unconfirmed_credits = max(0, merged.unconfirmed_credits)
    merged.unconfirmed_microusd = max(0, merged.unconfirmed_microusd)


def has_record_changed(old: BatchRecord | None, new: BatchRecord) -> bool:
    """Compares the records of a finished batch, except for the fields that 0.4.0 has dropped."""
    if old is None or old.cursor is None or new.cursor is None or new.cursor.scores is not None:
        return old != new
    return old.submitted_s != new.submitted_s or _corrected(old.cursor) != _corrected(new.cursor)


def _corrected(cursor: BatchCursor) -> tuple[int, ...]:
    """Returns the counts that can change after a batch has finished."""
    bill = total(cursor.models)
    return cursor.provisional, cursor.used_uj, bill.cost_microusd, bill.unconfirmed_microusd
