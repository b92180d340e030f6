"""Running totals and a queue for a limit that several jobs' calls share, such as a grant."""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.concurrent_shares import Concurrency

if TYPE_CHECKING:
    from collections.abc import Callable


class Ticket(NamedTuple):
    """A waiting call. Tickets sort by age, which is the same in every queue."""

    since_ns: int
    job: int
    request: int


class LimitRoom(NamedTuple):
    """What one job may reserve under a shared limit."""

    free: int
    """The part that other jobs may reserve as well. Negative if the limit is exceeded."""
    private: int = 0
    """The job's own funds, which it may add."""


class SharedLimit:
    """One limit on either energy or dollars.

    No call overtakes an older one in `queue`. A call queues only at a limit that delays it, so an
    exhausted grant does not hold up the other jobs of its account.

    Args:
        name: identifies the limit, together with `dimension`.
        dimension: `ENERGY` or `COST`.
        on_change: called when the queue changes, or its first call may be able to start.

    Attributes:
        jobs: the number of running jobs to which the limit applies.
        held: the funds that calls in flight will spend or release.
        calls: the number of calls in flight or waiting.
        queue: oldest first, with at most one call of each budget.
    """

    def __init__(
        self, name: str, dimension: int, on_change: Callable[[SharedLimit], object]
    ) -> None:
        self.name: Final = name
        self.dimension: Final = dimension
        self.concurrency: Final = Concurrency()
        self.queue: Final[list[Ticket]] = []
        self.jobs = self.held = self.in_flight = self.calls = 0
        self._on_change = on_change

    def has_older(self, ticket: Ticket) -> bool:
        """Returns whether an older call is waiting."""
        return bool(self.queue) and self.queue[0] < ticket

    def enqueue(self, ticket: Ticket) -> None:
        insort(self.queue, ticket)
        self.notify()

    def dequeue(self, ticket: Ticket) -> None:
        del self.queue[bisect_left(self.queue, ticket)]
        self.notify()

    def notify(self) -> None:
        """Has the first call in the queue retried."""
        if self.queue:
            self._on_change(self)


class LimitMember:
    """One job's part in the totals of a shared limit.

    Args:
        limit: the limit, which counts the job until `close`.
        room: returns None while no limit is set.
        held_max: returns the most that the job holds of the shared funds, if it also has its own.
    """

    def __init__(
        self,
        limit: SharedLimit,
        room: Callable[[], LimitRoom | None],
        held_max: Callable[[], int] | None = None,
    ) -> None:
        self.limit: Final = limit
        self.room: Final = room
        self._held_max = held_max
        self._held = self._in_flight = self._calls = 0
        limit.jobs += 1
        limit.concurrency.expect(1)

    @property
    def held_elsewhere(self) -> int:
        """The funds that other jobs' calls in flight hold."""
        return self.limit.held - self._held

    def update(self, held: int, in_flight: int, calls: int) -> None:
        """Replaces the job's part of each total."""
        limit = self.limit
        if self._held_max is not None:
            held = min(held, self._held_max())
        if held < self._held:
            limit.notify()
        limit.held += held - self._held
        limit.in_flight += in_flight - self._in_flight
        limit.calls += calls - self._calls
        self._held, self._in_flight, self._calls = held, in_flight, calls

    def close(self) -> None:
        """Stops counting a job that has exited."""
        assert not self._calls, "BUG: a job left a shared limit before its calls ended"
        self.limit.jobs -= 1
        self.limit.concurrency.expect(-1)
