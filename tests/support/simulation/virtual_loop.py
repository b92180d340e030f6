"""An asyncio event loop that runs in virtual time and performs no I/O."""

import asyncio
import heapq
import itertools
import math


class DeadlockError(RuntimeError):
    """The loop has no ready callback and no timer, so nothing can ever happen."""


class VirtualLoop(asyncio.BaseEventLoop):
    """Starts at time 0, and jumps to the next timer when no callback is ready.

    Timers with equal deadlines fire in the order of their creation.
    """

    get_debug = staticmethod(bool)
    """Always false. Every handle and future calls it, and a builtin is faster than a method."""

    def __init__(self):
        super().__init__()
        self._now = 0.0
        self._timers = []
        self._timer_numbers = itertools.count()

    def time(self):
        return self._now

    def call_soon(self, callback, *args, context=None):
        self._check_closed()
        self._ready.append(handle := asyncio.Handle(callback, args, self, context))
        return handle

    def call_at(self, when, callback, *args, context=None):
        self._check_closed()
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        if when < math.inf:
            heapq.heappush(self._timers, (when, next(self._timer_numbers), timer))
        return timer

    def run_in_executor(self, executor, func, *args):
        """Calls `func` from a callback of this loop, instead of in a thread."""
        future = self.create_future()
        self.call_soon(_resolve, future, func, args)
        return future

    def close(self):
        super().close()
        self._timers.clear()

    def _run_once(self):
        ready, timers = self._ready, self._timers
        if not ready and not self._stopping:
            self._advance()
        while timers and timers[0][0] <= self._now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def _advance(self):
        """Moves the time to the deadline of the next timer."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if not timers:
            waiting = sorted(task.get_coro().__qualname__ for task in asyncio.all_tasks(self))
            raise DeadlockError(
                f"deadlock at {self._now:.6f} s: no callback is ready and no timer is set; "
                f"waiting tasks: {', '.join(waiting) or 'none'}"
            )
        self._now = max(self._now, timers[0][0])

    def _timer_handle_cancelled(self, handle):
        """Leaves the timer in the heap, where it is skipped."""

    def _write_to_self(self):
        """Does nothing, because the loop never blocks."""


def _resolve(future, func, args):
    if future.cancelled():
        return
    try:
        result = func(*args)
    except Exception as error:
        if not future.cancelled():
            future.set_exception(error)
    else:
        if not future.cancelled():
            future.set_result(result)
