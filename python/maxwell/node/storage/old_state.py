"""Converts the rows that earlier releases stored in a node's database, when they are used.

What earlier releases left in the database, and needs no conversion:

- 0.1.0 listed settled reservations among the revocations for a year. `REVOKED_KEPT` drops them.
- Before 0.3.0, a process had no `home_share`.
- Up to 0.4.0, a `BatchRecord` had no `judge_digest`, and the guest agent that a paused VM
  still runs exits if it cannot listen on a port.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.scores import recounted, with_scores
from maxwell.node.storage.task_store import StoredResults

if TYPE_CHECKING:
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.state import GrantRow, ProcessRow
    from maxwell.node.storage.task_store import TaskStore
    from maxwell.records.api.models import Process
    from maxwell.records.job_usage import JobUsage


def as_reservation(grant: GrantRow, account: str, ledger: Ledger) -> GrantRow:
    """Converts a reservation from 0.1.0, an ordinary grant that expires, when it is first used.

    It gets a single share without a suffix, which is how its attempt refers to it.
    """
    ledger.grants[account].expires_s = None
    ledger.grants.changed.add(account)
    return replace(grant, shares={"": ledger.balance(account)})


def scored_status(status: Process, tasks: TaskStore) -> Process | None:
    """Adds the scores of a batch that a release up to 0.4.0 has finished. None for any other."""
    if not status.batch or status.batch.scores is not None:
        return None
    record = tasks.record(status.name)
    if record is None or record.cursor is None:
        return None
    results = StoredResults(tasks, status.name, record.submitted_s)
    return replace(status, batch=with_scores(status.batch, recounted(results, record.cursor)))


def usage_before_old_judge(row: ProcessRow) -> JobUsage | None:
    """Returns a judge's `prior`, which is all that releases up to 0.4.0 stored. None otherwise."""
    is_judge = row.continuation is not None and row.continuation.judged_exit is not None
    return row.prior if is_judge and row.kept is None else None
