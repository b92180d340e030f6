"""Keeps the rows of this node's own jobs current, without watching any other job.

The writer of a row sends it to the nodes that it involves. Such a notification can be lost, so each
node also rereads its unsettled rows, less often the longer they stay unchanged. Safety depends on
neither: a node that acts on an outdated row fails its compare-and-set.

A row is settled once its job has ended, is paid for and has delivered its results. It then stays
only with its `home`, which is the paying node, or with the node that stands in for that one. If a
pinned process has reused the job's name, its node (`row.superseded_on`) keeps the row instead.
"""

from __future__ import annotations

from collections import OrderedDict
from heapq import heappop, heappush
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.cluster.core.actions import Action, Notify, ReadJob, ScanJobs

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import JobRow

REREAD_MS_MIN: Final = 5_000
REREAD_MS_MAX: Final = 60_000
READS_PER_SECOND_MAX: Final = 200
"""Lets a node with 1,000 jobs catch up within five seconds."""
VISIT_MS: Final = 30_000
"""How long a row stays cached once this node has no part in it."""
FINISHED_JOBS_MAX: Final = 1_000
FINISHED_JOBS_MIN: Final = 50
FINISHED_JOBS_TOTAL: Final = 10_000
"""Each node retains its share of this many finished jobs, within the two bounds above."""
TAKEOVER_MS: Final = 120_000
"""The time for a peer to take over a removed node's batches, which still need their rows."""
FINISHED_MS_MIN: Final = 10_000
"""A finished job's row is retained at least this long, so that waiting clients see it."""


class JobWatch:
    """Decides which job rows this node reads, passes on, drops and deletes.

    Attributes:
        loaded: the home nodes whose unsettled jobs are all cached, after a *scan* of every row.
    """

    def __init__(self, members: Membership, cache: JobCache) -> None:
        self._members, self._cache = members, cache
        self.loaded: Final[set[str]] = set()
        self._scanning: set[str] | None = None
        """The homes for which the scan in progress is still valid."""
        self._changed_ms = 0  # When the membership last changed.
        self._outbox: list[Action] = []
        self._reread_ms: dict[str, int] = {}
        self._rereads: list[tuple[int, str]] = []
        """A heap of the items of `_reread_ms`, and of replaced ones until their time has come."""
        self._unconfirmed: set[str] = set()
        """The jobs that have not been read since a write to them failed."""
        self._visits: OrderedDict[str, int] = OrderedDict()
        """When to check whether each row is still needed, earliest first."""
        self._finished: OrderedDict[str, None] = OrderedDict()
        """The settled rows that this node has to delete, oldest first."""

    @property
    def has_work(self) -> bool:
        """Whether the next `poll` has something to send."""
        return bool(self._outbox)

    def on_update(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> bool:
        """Caches a row, or None for a deleted job. Returns whether the revision is new."""
        is_new = self._cache.update(name, row, revision, now_ms)
        if is_new:
            self._schedule(name, now_ms + REREAD_MS_MIN)
            self._finished.pop(name, None)
        self.visit(name, now_ms)
        if (cached := self._cache.rows.get(name)) and cached.is_settled and self._retains(cached):
            self._finished[name] = None
        return is_new

    def on_found(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> None:
        """Caches a row that a scan found, if this node needs it."""
        is_known = name in self._cache.rows or self._cache.is_in_use(name)
        if is_known or (row is not None and self.needs(row)):
            self.on_update(name, row, revision, now_ms)

    def on_written(self, row: JobRow, revision: int, now_ms: int) -> None:
        """Caches a row that this node has stored, and passes it on."""
        self._notify(row, revision)
        self.on_update(row.name, row, revision, now_ms)

    def on_write_failed(self, name: str) -> None:
        """Reads the row that caused a conflict, or that an unconfirmed write may have stored."""
        self._unconfirmed.add(name)
        self._outbox.append(ReadJob(name))

    def on_read(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> None:
        """Handles the result of `ReadJob`. Peers may have missed the same update as this node."""
        self._unconfirmed.discard(name)
        if row is not None and (revision > self._cache.revision_of(name) or row.state != "running"):
            self._notify(row, revision)
        self.on_update(name, row, revision, now_ms)

    def on_missing(self, name: str, revision: int, now_ms: int) -> None:
        """Handles a read that found no key for a job that was cached at `revision`.

        A recent row is left alone, because the read may have gone to a lagging replica. An older
        one is written back if this node still needs it, because a rollback may have removed it.
        """
        self._unconfirmed.discard(name)
        seen, row = self._cache.seen.get(name), self._cache.rows.get(name)
        if seen is None or now_ms - seen.at_ms < REREAD_MS_MIN:
            return
        if row is None or row.is_settled or not self.needs(row):
            self._cache.forget(name, revision)
        elif name not in self._cache.writing:
            self._cache.seen[name] = seen._replace(at_ms=now_ms)
            self._outbox.append(self._cache.write(row))  # A conflict shows the stored revision.

    def on_scanned(self) -> None:
        """Completes `ScanJobs`."""
        self.loaded.update(self._scanning or ())
        self._scanning = None

    def on_membership_change(self, now_ms: int) -> None:
        """Stops relying on the cached jobs of the homes that another node now coordinates."""
        homes, self._changed_ms = self._members.ring.homes, now_ms
        if self._scanning is not None:
            self._scanning &= homes
        if self.loaded - homes:
            self.loaded.intersection_update(homes)
            for name in self._cache.rows:
                self.visit(name, now_ms)

    def reload(self) -> None:
        """Schedules a scan, because this node may have missed new jobs."""
        self.loaded.clear()
        if self._scanning is not None:
            self._scanning.clear()

    def reread(self, names: Iterable[str]) -> None:
        """Reads rows again soon, because this node may have missed their updates."""
        for name in names:
            self._schedule(name, 0)

    def _schedule(self, name: str, due_ms: int) -> None:
        if name in self._cache.unsettled and self._reread_ms.get(name) != due_ms:
            self._reread_ms[name] = due_ms
            heappush(self._rereads, (due_ms, name))

    def visit(self, name: str, now_ms: int) -> None:
        """Keeps a row cached for another `VISIT_MS`, even if this node has no part in it."""
        self._visits[name] = now_ms + VISIT_MS
        self._visits.move_to_end(name)

    def needs(self, row: JobRow) -> bool:
        """Returns whether this node keeps a row, and is told of its changes."""
        ring = self._members.ring
        return self._retains(row) if row.is_settled else self._members.name in ring.involved_in(row)

    def poll(self, actions: list[Action]) -> None:
        """Queues notifications, and a scan for the homes that this node has begun to coordinate."""
        actions += self._outbox
        self._outbox.clear()
        if self._scanning is None and (missing := self._members.ring.homes - self.loaded):
            self._scanning = {*missing}
            actions.append(ScanJobs(missing))

    def sweep(self, now_ms: int, actions: list[Action]) -> None:
        """Drops the rows that are no longer needed, and rereads others. Call once a second."""
        cache = self._cache
        while self._visits and next(iter(self._visits.values())) <= now_ms:
            name = self._visits.popitem(last=False)[0]
            if cache.is_in_use(name):
                self.visit(name, now_ms)
            elif name not in cache.rows or not self.needs(cache.rows[name]):
                cache.forget(name, cache.revision_of(name))
                self._reread_ms.pop(name, None)
                self._finished.pop(name, None)
        actions += map(ReadJob, sorted(self._unconfirmed)[:READS_PER_SECOND_MAX])
        actions += map(ReadJob, islice(self._due_rereads(now_ms), READS_PER_SECOND_MAX))

    def _due_rereads(self, now_ms: int) -> Iterator[str]:
        while self._rereads and self._rereads[0][0] <= now_ms:
            due_ms, name = heappop(self._rereads)
            if self._reread_ms.get(name) != due_ms:
                continue
            del self._reread_ms[name]
            row, seen = self._cache.unsettled.get(name), self._cache.seen.get(name)
            if row and seen and (name in self._cache.attempts or self.needs(row)):
                delay_ms = min(REREAD_MS_MAX, REREAD_MS_MIN + 2 * (now_ms - seen.at_ms))
                self._schedule(name, now_ms + delay_ms)
                yield name
            else:  # This node may need the row by the next sweep.
                self._schedule(name, now_ms + 1)

    def excess_finished_jobs(
        self, now_ms: int, kept_ids: Container[str], kept_names: Container[str]
    ) -> list[tuple[str, int]]:
        """Returns the names and revisions of the oldest settled rows beyond this node's quota."""
        ring, nodes = self._members.ring, self._members.nodes
        share = max(FINISHED_JOBS_MIN, FINISHED_JOBS_TOTAL // max(1, len(ring.up)))
        count = len(self._finished) - min(FINISHED_JOBS_MAX, share)
        excess: list[tuple[str, int]] = []
        for name in list(islice(self._finished, max(0, count))):
            row, seen = self._cache.rows.get(name), self._cache.seen.get(name)
            if row is None or seen is None:
                del self._finished[name]
                continue
            # A batch counts its jobs on the node that holds its account.
            owner = row.superseded_on or row.home
            is_removed = owner in nodes and nodes[owner].is_removed
            if is_removed:  # Unless it has no replica, a node is about to take its batches over.
                is_removed = now_ms - self._changed_ms >= TAKEOVER_MS
            is_held = ring.holder_of(owner) == self._members.name or is_removed
            is_kept = row.id in kept_ids or name in kept_names
            if is_held and not is_kept and now_ms - seen.at_ms >= FINISHED_MS_MIN:
                excess.append((name, seen.revision))
        return excess

    def _retains(self, row: JobRow) -> bool:
        owner = row.superseded_on or row.home
        return owner == self._members.name or owner in self._members.ring.homes

    def _notify(self, row: JobRow, revision: int) -> None:
        ring = self._members.ring
        nodes = ring.involved_in(row)
        if (before := self._cache.rows.get(row.name)) is not None:
            nodes |= ring.involved_in(before)
        if peers := sorted(filter(ring.is_up, nodes - {self._members.name})):
            self._outbox.append(Notify(tuple(peers), row, revision))
