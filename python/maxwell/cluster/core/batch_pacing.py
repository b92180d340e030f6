"""Limits this node's claims on batches to the room at its model provider and on its machine."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.daemon.rpc.batch_messages import MachineStarts
    from maxwell.records.batch_holds import Hold


class BatchPacing:
    """Holds the engine's latest answer, less the claims since. `local_jobs` lists this node's."""

    def __init__(self, local_jobs: Callable[[], Iterable[JobRow]]) -> None:
        self._local_jobs = local_jobs
        self._starts: dict[str, int] = {}
        self._claims = Counter[str]()
        """The claims since the latest question, which its answer does not include."""
        self._wanted: set[str] = set()
        self._refused: set[str] = set()
        self._machine_starts: dict[str, int] = {}
        self._machine_limits: dict[str, Hold] = {}

    @property
    def may_be_refused(self) -> bool:
        """Whether the engine may be holding back a batch, even one that is not paced."""
        return bool(self._refused) or any(row.batch for row in self._local_jobs())

    def starts(self, batch: str) -> int:
        """Returns how many more of a batch's jobs this node may claim. The first needs no room."""
        self._wanted.add(batch)
        if batch in self._refused:
            return 0
        if (starts := self._starts.get(batch, 0)) > 0:
            return starts
        return int(not self._has_job(batch))

    def machine_starts(self, batch: str) -> int:
        """Like `starts`, for the machine's room."""
        if (starts := self._machine_starts.get(batch, 0)) > 0:
            return starts
        return int(not self._has_job(batch))

    def machine_hold(self, batch: str) -> Hold | None:
        """Returns what the machine lacks for a batch's next job; nothing before an answer."""
        return None if self.machine_starts(batch) else self._machine_limits.get(batch)

    @property
    def is_machine_full(self) -> bool:
        return any(starts <= 0 for starts in self._machine_starts.values())

    def _has_job(self, batch: str) -> bool:
        return any(row.batch == batch for row in self._local_jobs())

    def has_room(self, row: JobRow) -> bool:
        """Returns whether a job's batch lets this node claim it."""
        if row.batch and self.machine_hold(row.batch):
            return False
        return self.starts(row.batch) > 0 if row.is_paced else row.batch not in self._refused

    def on_claim(self, row: JobRow) -> None:
        """Counts a claim, even if it fails later."""
        self._claims[row.batch] += 1
        if row.batch in self._machine_starts:
            self._machine_starts[row.batch] -= 1
        if row.is_paced:
            self._starts[row.batch] = self._starts.get(row.batch, 0) - 1

    def question(self) -> dict[str, int]:
        """Returns the number of local jobs of each batch that the engine should be asked about."""
        active = Counter(row.batch for row in self._local_jobs() if row.is_paced)
        wanted, self._wanted = self._wanted, set()
        self._claims.clear()
        return dict.fromkeys(sorted(wanted), 0) | active

    def claimed(self) -> dict[str, int]:
        """Returns the number of local jobs of each batch, paced or not."""
        return dict(Counter(row.batch for row in self._local_jobs() if row.batch))

    def on_machine_answer(self, rooms: Mapping[str, MachineStarts]) -> None:
        """Like `on_answer`, for the machine's room."""
        self._machine_limits = {batch: room.limit for batch, room in rooms.items()}
        self._machine_starts = {
            batch: room.starts - self._claims[batch] for batch, room in rooms.items()
        }

    def on_answer(self, starts: Mapping[str, int], refused: Iterable[str] = ()) -> None:
        """Records how many jobs each batch could start at the time of `question`."""
        self._refused = set(refused)
        self._starts = {batch: count - self._claims[batch] for batch, count in starts.items()}
