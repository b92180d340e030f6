"""Limits this node's claims on batches to the room that its engine reports; see `start_room`.

`EngineMonitor` keeps sending the engine a `question`, whose answer says how many more jobs of each
batch may start. A *paced* batch calls models, and starts jobs only as its provider has room.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from maxwell.node.rpc.batch_messages import BatchJobs, BatchRoom, GetBatchRoom

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.batch_holds import Hold


class BatchPacing:
    """Holds the engine's latest answer, less the claims since. `local_jobs` lists this node's."""

    def __init__(self, local_jobs: Callable[[], Iterable[JobRow]]) -> None:
        self._local_jobs = local_jobs
        self._answer = BatchRoom()
        self._claims = Counter[str]()
        """The claims that the answer does not include."""
        self._asked_claims = Counter[str]()
        """Those among them that the next answer will include."""
        self._wanted: dict[str, JobRow] = {}
        """A row of each paced batch that has been looked at since the latest question."""

    @property
    def is_holding(self) -> bool:
        """Whether some batch has no room."""
        return bool(self._answer.refused) or not all(map(self._answered_starts, self._answer.rooms))

    def starts(self, batch: str, row: JobRow) -> int:
        """Returns how many more jobs like `row` may be claimed. One may if none runs here yet."""
        if row.is_paced:
            self._wanted[batch] = row
        if batch in self._answer.refused:
            return 0
        return self._answered_starts(batch) or int(
            not any(local.batch == batch for local in self._local_jobs())
        )

    def _answered_starts(self, batch: str) -> int:
        room = self._answer.rooms.get(batch)
        return 0 if room is None else max(0, room.starts - self._claims[batch])

    def hold(self, batch: str, row: JobRow) -> Hold | None:
        """Returns what the next job like `row` lacks, or None if it may start.

        While the answer does not cover its batch, only a paced job has to wait.
        """
        if self.starts(batch, row):
            return None
        if batch in self._answer.refused:
            return "provider"
        if (room := self._answer.rooms.get(batch)) is not None:
            return room.limit
        return "provider" if row.is_paced else None

    def has_room(self, row: JobRow) -> bool:
        """Returns whether a job's batch lets this node claim it."""
        return not (row.batch and self.hold(row.batch, row))

    def on_claim(self, row: JobRow) -> None:
        """Counts a claim, even if it fails later."""
        self._claims[row.batch] += 1

    def question(self) -> GetBatchRoom | None:
        """Returns the request for the next answer, or None if no batch needs one."""
        rows = [row for row in self._local_jobs() if row.batch]
        active = Counter(row.batch for row in rows)
        wanted, self._wanted = self._wanted | {row.batch: row for row in rows}, {}
        self._asked_claims = self._claims.copy()
        batches = {
            batch: BatchJobs(active[batch], row.is_paced or row.has_default_parallel, row.is_paced)
            for batch, row in sorted(wanted.items())
        }
        return GetBatchRoom(batches) if batches or self._answer.refused else None

    def on_answer(self, answer: BatchRoom) -> None:
        """Records the room at the time of `question`."""
        self._answer = answer
        self._claims -= self._asked_claims
