"""A node's copy of the job rows that it needs, and its pending writes to them.

A change makes a job `dirty`. The reconciler gets it from `take_dirty` and may call `write`, after
which the job rests until `on_write_result`. An amendment is applied to every such write until the
cached row shows its effect, so it must be idempotent. Periodic tasks use `DueJobs` instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cluster.core.actions import WriteJob

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.cluster.core.actions import Action, Amendment
    from maxwell.cluster.core.attempts import LocalAttempt
    from maxwell.cluster.core.state_schema import JobRow

RETRY_MS: Final = 500
"""Delay before a failed write is repeated on the same revision."""
WITHDRAWN_MAX: Final = 1_000
"""Maximum number of failed submissions' job IDs to retain. The oldest is evicted first."""


class ObservedRevision(NamedTuple):
    """The last observed revision of a record in the cluster store, and when it was received."""

    revision: int
    at_ms: int


_ORDER: Final = ("reserved", "running", "waiting", "ended")
"""The order of the states that share a fence. A waiting job gets the next one from its claim."""


def is_newer(row: JobRow, other: JobRow | None) -> bool:
    if other is None or row.id != other.id:
        return other is None or row.made_at > other.made_at
    return _progress(row) > _progress(other)


def _is_ahead(row: JobRow, other: JobRow) -> bool:
    """Like `is_newer`, but only for rows of the same submission, and without counting a kill."""
    is_same = (row.id, row.made_at) == (other.id, other.made_at)
    return is_same and _progress(row)[:2] > _progress(other)[:2]


def _progress(row: JobRow) -> tuple[int, int, bool]:
    return row.fence, _ORDER.index(row.state), row.kill_reason is not None


class DueJobs:
    """The jobs that one task must check in its next pass, without those that just keep running.

    `JobCache` adds a job when its row changes, and all jobs when a node's state does. The task adds
    those that it has not finished with.
    """

    def __init__(self, unsettled: Mapping[str, JobRow]) -> None:
        self._unsettled = unsettled
        self._names = {row.id: name for name, row in unsettled.items()}

    def add(self, job_id: str, name: str) -> None:
        self._names[job_id] = name

    def take(self) -> dict[str, JobRow | None]:
        """Begins a pass. Returns rows by job ID, or None for a job that is settled or forgotten."""
        names, self._names = self._names, {}
        rows = ((job_id, self._unsettled.get(name)) for job_id, name in names.items())
        return {job_id: row if row and row.id == job_id else None for job_id, row in rows}


class JobCache:
    """Caches job rows, and tracks which jobs need reconciliation.

    Attributes:
        rows: job rows, by name.
        unsettled: those that still need work. No periodic task visits the others.
        seen: each cached or deleted row's latest revision, which the store raises with every write.
        attempts: a read-only view of the local attempts, by job name.
        withdrawn: the `made_at` of each failed submission that a delayed write may still create,
            by job ID.
        to_restore: newer rows to write back, because the store has lost writes in a *rollback*.
        writing: the jobs with a write in flight.
        dirty: the jobs to reconcile in the next pass.
        uncounted: the local jobs whose row or attempt has changed since `Capacity` counted them.
    """

    def __init__(self) -> None:
        self.rows: Final[dict[str, JobRow]] = {}
        self.unsettled: Final[dict[str, JobRow]] = {}
        self.seen: Final[dict[str, ObservedRevision]] = {}
        self._attempts: dict[str, LocalAttempt] = {}
        self.attempts: Final[Mapping[str, LocalAttempt]] = self._attempts
        self.withdrawn: Final[dict[str, tuple[str, ...]]] = {}
        self.to_restore: Final[dict[str, JobRow]] = {}
        self.writing: Final[set[str]] = set()
        self.dirty: set[str] = set()
        self.uncounted: Final[set[str]] = set()
        self._failed_writes: dict[str, ObservedRevision] = {}
        self._amendments: dict[str, list[Amendment]] = {}
        self._due: list[DueJobs] = []

    def due_jobs(self) -> DueJobs:
        """Returns a new work list, which a periodic task must keep taking from."""
        self._due.append(DueJobs(self.unsettled))
        return self._due[-1]

    def mark_due(self, *rows: JobRow | None) -> None:
        """Makes every periodic task check these jobs."""
        for row in filter(None, rows):
            for due in self._due:
                due.add(row.id, row.name)
            if row.name in self.attempts:
                self.uncounted.add(row.name)

    def update(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> bool:
        """Stores a job's row, or None if it was deleted. Returns whether the revision is new."""
        if name in self.seen and self.seen[name].revision >= revision:
            return False
        self.seen[name] = ObservedRevision(revision, now_ms)
        if row is not None and (cached := self.rows.get(name)) and _is_ahead(cached, row):
            self.to_restore[name] = cached  # A rollback can also bring higher revisions.
        # A job with a write in flight is reconciled when that write completes.
        if name not in self.writing and (self.is_in_use(name) or (row and row.state != "ended")):
            self.dirty.add(name)
        if name in self.to_restore:
            if is_newer(self.to_restore[name], row):
                return True  # The newer cached row will be rewritten.
            del self.to_restore[name]
        self.mark_due(self.rows.get(name), row)
        if row is None:
            self.rows.pop(name, None)
        else:
            self.rows[name] = row
        if row is None or row.is_settled:
            self.unsettled.pop(name, None)
        else:
            self.unsettled[name] = row
        return True

    def forget(self, name: str, revision: int) -> None:
        """Drops a job from the cache, unless its key has changed since `revision`."""
        if name in self.seen and self.seen[name].revision == revision:
            del self.seen[name]
            self.mark_due(self.rows.pop(name, None))
            self.unsettled.pop(name, None)
            self.dirty.add(name)

    def set_attempt(self, name: str, attempt: LocalAttempt | None) -> None:
        if attempt is None:
            del self._attempts[name]
        else:
            self._attempts[name] = attempt
        self.uncounted.add(name)

    def attempt_to_change(self, name: str, fence: int) -> LocalAttempt | None:
        """Marks a job for reconciliation, and returns its attempt with that fence, if any."""
        self.dirty.add(name)
        self.uncounted.add(name)
        attempt = self._attempts.get(name)
        return attempt if attempt is not None and attempt.fence == fence else None

    def is_in_use(self, name: str) -> bool:
        """Returns whether this node has an attempt of a job, or a change to write to its row."""
        uses = (self.attempts, self._amendments, self.writing, self.to_restore)
        return any(name in names for names in uses)

    def revision_of(self, name: str) -> int:
        """Returns the store revision at which a job was last seen to change, or 0."""
        return self.seen[name].revision if name in self.seen else 0

    def on_rollback(self) -> None:
        """Prepares to write back the rows that are newer than the store's."""
        self.to_restore.update(self.rows)
        self.seen.clear()
        self.writing.clear()
        self.dirty.update(self.rows)

    def take_dirty(self, now_ms: int) -> Iterator[str]:
        """Yields the jobs that need reconciliation and can be written now."""
        dirty, self.dirty = self.dirty, set()
        for name in sorted(dirty):
            if (failed := self._failed_writes.get(name)) is not None:
                is_same = failed.revision == self.revision_of(name)
                if is_same and 0 <= now_ms - failed.at_ms < RETRY_MS:
                    self.dirty.add(name)
                    continue
                del self._failed_writes[name]
            if name not in self.writing:
                yield name

    # Writes.

    def write(self, row: JobRow) -> WriteJob:
        """Returns the action that stores a row together with its queued updates."""
        self.writing.add(row.name)
        return WriteJob(self._amended(row), self.revision_of(row.name))

    def on_write_result(self, action: WriteJob, revision: int | None, now_ms: int) -> None:
        """Lets a job be reconciled again after a write."""
        self.writing.discard(action.row.name)
        self.dirty.add(action.row.name)
        if revision is None:
            self._failed_writes[action.row.name] = ObservedRevision(action.last, now_ms)

    def amend(self, name: str, id: str, change: Amendment) -> None:  # noqa: A002
        """Queues an update to a job's stored state; it is reapplied after write conflicts."""
        self._amendments.setdefault(name, []).append(
            lambda row: change(row) if row.id == id else row
        )
        self.dirty.add(name)

    def withdraw(self, id: str, *made_at: str) -> None:  # noqa: A002
        """Records the job ID of a failed submission.

        If a delayed write still creates the job, the reconciler cancels the job. With `made_at`,
        it spares a row from any other time, which is a retry that another node has accepted.
        """
        self.withdrawn[id] = made_at
        if len(self.withdrawn) > WITHDRAWN_MAX:
            del self.withdrawn[next(iter(self.withdrawn))]

    def is_withdrawn(self, row: JobRow) -> bool:
        """Returns whether a row belongs to a submission that has failed; see `withdraw`."""
        made_at = self.withdrawn.get(row.id)
        return made_at is not None and (not made_at or row.made_at in made_at)

    def flush_amendments(self, name: str, actions: list[Action]) -> None:
        """Writes a job's queued updates to the store, or drops them if they change nothing."""
        if name not in self._amendments or name in self.writing:
            return
        row = self.rows.get(name)
        if row is None or self._amended(row) == row:
            del self._amendments[name]
        else:
            actions.append(self.write(row))

    def _amended(self, row: JobRow) -> JobRow:
        for change in self._amendments.get(row.name, ()):
            row = change(row)
        return row
