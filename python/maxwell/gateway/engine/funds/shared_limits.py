"""Running totals and a queue for a limit that several jobs' calls share, such as a grant.

Waiting calls start in order of arrival, with two exceptions that keep a large call from stalling
the other jobs:

- Later calls may overtake the first. While the calls that preceded them keep it waiting anyway,
  they may use any free funds. From then on, they may use only what it will not need. It therefore
  waits for at most two rounds of calls.
- A call that needs most of the limit leaves no funds to overtake with. If it keeps a small call
  waiting, the next such call waits equally long, so that they cannot serialise the jobs.

Suppose that the first call needs 8 of 10, and earlier calls hold 6. Later calls may borrow the free
4, as `_loans`. Once the earlier calls end, only loans keep the first waiting, so the last round
begins. New loans may then total 10 - 8 = 2, and the first starts when the old ones have ended.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.funds.concurrent_shares import Concurrency
from maxwell.gateway.engine.funds.trials import Waste

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

_LARGE_DIVISOR: Final = 2
_SMALL_DIVISOR: Final = 10
"""A large call needs more than half of a limit, and a small one at most a tenth as much as it."""


class Ticket(NamedTuple):
    """A waiting call. Tickets sort by age, which is the same in every queue."""

    since_ns: int
    job: int
    request: int


class LimitRoom(NamedTuple):
    """The funds that one job may reserve under a shared limit."""

    free: int
    """The part that other jobs may reserve as well. Negative if the limit is exceeded."""
    private: int = 0
    """The job's own funds, which it may add."""


class SharedLimit:
    """One limit on either energy or dollars.

    A call queues only at a limit that delays it, so an exhausted grant does not hold up the other
    jobs of its account. A call's `need` excludes the funds that its job adds.

    Args:
        name: identifies the limit, together with `dimension`.
        dimension: `ENERGY` or `COST`.
        on_change: called when the queue changes, or a call in it may be able to start.

    Attributes:
        jobs: the number of running jobs to which the limit applies.
        held: the funds that calls in flight will spend or release.
        calls: the number of calls in flight or waiting.
        conversations: the number of conversations that seem to go on.
        queue: oldest first, with at most one call of each budget.
    """

    def __init__(
        self, name: str, dimension: int, on_change: Callable[[SharedLimit], object]
    ) -> None:
        self.name: Final = name
        self.dimension: Final = dimension
        self.concurrency: Final = Concurrency()
        self.waste: Final = Waste()
        self.queue: Final[list[Ticket]] = []
        self.jobs = self.held = self.in_flight = self.calls = self.conversations = 0
        self._on_change = on_change
        self._needs: dict[Ticket, int] = {}
        self._by_need: list[tuple[int, Ticket]] = []
        self._loans: dict[Hashable, int] = {}
        """The reservation of each call that has overtaken the first in this round."""
        self._lent = 0  # The sum of `_loans`.
        self._is_last_round = False  # Only overtaking calls still keep the first waiting.
        self._large_call: tuple[Hashable, int] | None = None
        """The large call in flight, and its need."""
        self._large_calls_from_ns = 0  # Large calls wait until then; see the second exception.

    @property
    def candidates(self) -> list[Ticket]:
        """The calls to retry: the first, and the smallest, which overtakes if any call can."""
        if not self.queue:
            return []
        first, smallest = self.queue[0], self._by_need[0][1]
        return [first] if first == smallest else [first, smallest]

    def may_delay(self, ticket: Ticket, now_ns: int) -> bool:
        """Returns whether `admits` can be false for a call."""
        return self._has_older(ticket) or self._defers_large_calls(now_ns)

    def admits(self, ticket: Ticket, need: int, free: int, now_ns: int) -> bool:
        """Returns whether it is a call's turn, provided that it fits."""
        if self._defers_large_calls(now_ns):
            return not self._is_large(need, free)
        if not self._has_older(ticket):
            return True
        total = free + self.held
        first_need = min(self._needs[self.queue[0]], total)
        if first_need <= free:
            return False  # It is about to start.
        if not self._is_last_round and first_need <= free + self._lent:
            self._begin_round(is_last=True)
        return not self._is_last_round or self._lent + need <= total - first_need

    def on_reserved(self, call: Hashable, ticket: Ticket, units: int, room: LimitRoom) -> None:
        """Records a call that starts. `held` and `room` must not reflect it yet."""
        self.concurrency.on_reserved()
        if self._has_older(ticket):
            self._loans[call] = units
            self._lent += units
        if self._is_large(need := units - room.private, room.free):
            self._large_call = call, need

    def on_extended(self, call: Hashable, units: int) -> None:
        if call in self._loans:
            self._loans[call] += units
            self._lent += units

    def on_settled(self, call: Hashable, now_ns: int) -> None:
        self._lent -= self._loans.pop(call, 0)
        if self._large_call is None or self._large_call[0] != call:
            return
        (_, large_need), self._large_call = self._large_call, None
        if self._by_need:
            need, ticket = self._by_need[0]
            if need * _SMALL_DIVISOR <= large_need:
                self._large_calls_from_ns = now_ns + (now_ns - ticket.since_ns)

    def enqueue(self, ticket: Ticket, need: int) -> None:
        if ticket in self._needs:
            self._forget_need(ticket)
        else:
            if not self._has_older(ticket):
                self._begin_round(is_last=False)
            insort(self.queue, ticket)
            self.notify()
        self._needs[ticket] = need
        insort(self._by_need, (need, ticket))

    def dequeue(self, ticket: Ticket) -> None:
        if not self._has_older(ticket):
            self._begin_round(is_last=False)
        del self.queue[bisect_left(self.queue, ticket)]
        self._forget_need(ticket)
        self.notify()

    def notify(self) -> None:
        """Has the `candidates` retried."""
        if self.queue:
            self._on_change(self)

    def _has_older(self, ticket: Ticket) -> bool:
        return bool(self.queue) and self.queue[0] < ticket

    def _is_large(self, need: int, free: int) -> bool:
        return need * _LARGE_DIVISOR > free + self.held

    def _defers_large_calls(self, now_ns: int) -> bool:
        return now_ns < self._large_calls_from_ns and self.jobs > 1

    def _begin_round(self, *, is_last: bool) -> None:
        self._loans.clear()
        self._lent, self._is_last_round = 0, is_last

    def _forget_need(self, ticket: Ticket) -> None:
        del self._by_need[bisect_left(self._by_need, (self._needs.pop(ticket), ticket))]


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
        self._held = self._in_flight = self._calls = self._conversations = 0
        limit.jobs += 1
        limit.concurrency.expect(1)

    @classmethod
    def of_dollars(cls, limit: SharedLimit, remaining: Callable[[], int | None]) -> LimitMember:
        """Returns a member that has no funds of its own to add."""
        return cls(limit, lambda: None if (free := remaining()) is None else LimitRoom(free))

    @property
    def held_elsewhere(self) -> int:
        return self.limit.held - self._held

    @property
    def conversations_elsewhere(self) -> int:
        return self.limit.conversations - self._conversations

    def set_conversations(self, count: int) -> None:
        self.limit.conversations += count - self._conversations
        self._conversations = count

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
        assert not self._calls, "BUG: a job left a shared limit before its calls ended"
        self.set_conversations(0)
        self.limit.jobs -= 1
        self.limit.concurrency.expect(-1)
