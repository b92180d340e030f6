"""Retries the model calls that wait, and commits reservations in groups.

To *serve* a job is to let it try its waiting calls again. A turn of the event loop serves only the
jobs that can make progress: those next in the queue of a shared limit (a grant, an account or a
batch's total) that has `_changed`. Every `RETRY_NS`, all queues and unqueued calls are tried too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from maxwell.engine.drivers.model_calls.payer_reports import PayerReports
from maxwell.gateway.engine.funds.shared_limits import SharedLimit

if TYPE_CHECKING:
    from maxwell.engine.drivers.model_calls.takeover_gate import TakeoverGate
    from maxwell.gateway.engine.funds.call_admission import CallAdmission
    from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
    from maxwell.util.clock import Clock

RETRY_NS: Final = 80_000_000
"""Just under an epoch. Causes such as a raised limit send no notice, and are found by retrying."""


class ServedJob(Protocol):
    """A job's `Gateway`, or what stands in for a job on another node."""

    @property
    def number(self) -> int: ...
    @property
    def calls(self) -> CallAdmission: ...
    @property
    def awaits_commit(self) -> bool: ...
    @property
    def is_stopping(self) -> bool: ...
    def serve(self) -> None: ...


class CallScheduler:
    """Serves an engine's jobs after the gateway's messages have been handled.

    Args:
        rates: holds calls at providers' limits.
        clock: the clock of the gateway.

    Attributes:
        may_commit: false while reservations are being collected for the next commit.
        reports: reaches the payers of the jobs whose accounts are on other nodes.
        takeover_gate: set on the nodes of a cluster.
    """

    def __init__(self, rates: RateScheduler, clock: Clock) -> None:
        self.rates: Final = rates
        self._clock = clock
        self.may_commit = False
        self.reports: Final = PayerReports()
        self.takeover_gate: TakeoverGate | None = None
        self._limits: dict[tuple[str, int], SharedLimit] = {}
        self._changed: dict[SharedLimit, None] = {}
        """The limits at which a waiting call may be able to start."""
        self._with_queue: dict[SharedLimit, None] = {}
        self._waiting: dict[int, ServedJob] = {}
        """The jobs with a waiting call, by their number in the gateway."""
        self._unqueued: dict[int, ServedJob] = {}
        """Those with a call that no shared limit will retry."""
        self._uncommitted: dict[int, ServedJob] = {}  # Those with a reservation to commit.
        self._stopping: dict[int, ServedJob] = {}
        self._retry_at_ns = 0

    @property
    def has_stopping_jobs(self) -> bool:
        """Whether a job that has exited is waiting for its last calls to be settled."""
        return bool(self._stopping)

    @property
    def awaits_settlements(self) -> bool:
        """Whether the end of a call may let another start, or a job end."""
        return bool(self._waiting or self._stopping or self.rates.has_calls)

    def limit(self, name: str, dimension: int) -> SharedLimit:
        """Returns a limit that jobs share, which is created for the first of them."""
        if (name, dimension) not in self._limits:
            self._limits[name, dimension] = SharedLimit(name, dimension, self._changed.setdefault)
        return self._limits[name, dimension]

    def forget_if_unused(self, limit: SharedLimit) -> None:
        """Drops a limit after its last job has exited."""
        if not limit.jobs:
            del self._limits[limit.name, limit.dimension]

    def track(self, job: ServedJob) -> None:
        """Notes what a job's calls are waiting for."""
        for jobs, is_member in (
            (self._waiting, job.calls.is_waiting),
            (self._unqueued, job.calls.needs_retry),
            (self._uncommitted, job.awaits_commit),
            (self._stopping, job.is_stopping),
        ):
            if is_member:
                jobs[job.number] = job
            elif jobs:
                jobs.pop(job.number, None)

    def run(self, now_ns: int) -> None:
        """Reserves funds for every call that can start, commits once, and lets the calls go."""
        if self._waiting and now_ns >= self._retry_at_ns:
            self._retry_at_ns = now_ns + RETRY_NS
            for limit in list(self._with_queue):
                del self._with_queue[limit]
                limit.notify()
            for job in list(self._unqueued.values()):
                job.serve()
        self.rates.run(self._clock.monotonic_ns())
        while self._changed or self._uncommitted:
            self._serve_queues()
            self.may_commit = True
            try:
                for job in list(self._uncommitted.values()):
                    job.serve()
            finally:
                self.may_commit = False
            if not self._changed:
                break
        self.reports.run(now_ns)

    def _serve_queues(self) -> None:
        while self._changed:
            limit = next(iter(self._changed))
            del self._changed[limit]
            if limit.queue:
                self._with_queue[limit] = None
            for job in dict.fromkeys(ticket.job for ticket in limit.candidates):
                self._waiting[job].serve()
