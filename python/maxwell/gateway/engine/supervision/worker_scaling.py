"""Decides how many gateway workers run, and which of them serves a job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import Load

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.gateway.engine.supervision.worker_handle import WorkerHandle

WORKERS_MAX: Final = 16
"""The engine's one thread could not reserve funds for more."""
BUSY_PERCENT: Final = 70
"""From about this load, requests queue and chunks are merged."""
_BUSY_REPORTS: Final = 3
JOBS_PER_WORKER: Final = 256
"""More jobs get another worker in advance, because a batch is placed before it causes load.

This many streaming agents use about half of a core. Fewer would share their wake-ups less well.
"""
_SPARE_PERCENT: Final = 30
"""A worker without jobs is stopped if the others would be at most this busy without it."""
_SPARE_S: Final = 60.0
_RETRY_S: Final = 10.0
_STALE_S: Final = 3.0
"""A worker with work reports every second."""
_IDLE: Final = Load(0)


@dataclass(eq=False)
class WorkerLoad:
    """One worker's load reports and jobs.

    Attributes:
        busy_reports: the number of reports in a row from `BUSY_PERCENT`.
        reported_at: None until the worker has started.
    """

    job_count: int = 0
    busy_reports: int = 0
    reported_at: float | None = None
    latest: Load = _IDLE

    def record(self, load: Load, now: float) -> None:
        earlier = self.busy_reports if self.at(now) is self.latest else 0
        self.busy_reports = earlier + 1 if load.busy_percent >= BUSY_PERCENT else 0
        self.latest, self.reported_at = load, now

    def at(self, now: float) -> Load:
        """Returns the current load."""
        is_fresh = self.reported_at is not None and now - self.reported_at <= _STALE_S
        return self.latest if is_fresh else _IDLE

    def is_saturated(self, now: float) -> bool:
        """Returns whether the worker has been too busy for several seconds."""
        return self.busy_reports >= _BUSY_REPORTS and self.at(now) is self.latest


class WorkerScaling:
    """Spreads new jobs over the workers, adds one when all are full, and retires spare ones."""

    def __init__(self, workers_max: int) -> None:
        self.workers_max = workers_max
        self._next_start_at = 0.0
        self._spare_since: float | None = None

    def needs_worker(self, workers: Sequence[WorkerHandle], now: float) -> bool:
        """Returns whether to start a worker for a new job."""
        if len(workers) >= self.workers_max or now < self._next_start_at:
            return False
        return all(w.load.is_saturated(now) or w.load.job_count >= JOBS_PER_WORKER for w in workers)

    def place(self, workers: Sequence[WorkerHandle], now: float) -> WorkerHandle:
        """Returns the worker for a job: the one with the fewest jobs, unless it is saturated."""
        return min(workers, key=lambda w: (w.load.is_saturated(now), w.load.job_count))

    def spare(self, workers: Sequence[WorkerHandle], now: float) -> WorkerHandle | None:
        """Returns a worker to retire after a load report, but never the first."""
        percent = sum(worker.load.at(now).busy_percent for worker in workers)
        if len(workers) == 1 or percent > _SPARE_PERCENT * (len(workers) - 1):
            self._spare_since = None
        elif self._spare_since is None:
            self._spare_since = now
        elif now - self._spare_since >= _SPARE_S:
            self._spare_since = None
            return next((worker for worker in workers[1:] if not worker.load.job_count), None)
        return None

    def on_failure(self, now: float) -> None:
        """Delays the next additional worker after one has failed to start."""
        self._next_start_at = now + _RETRY_S
