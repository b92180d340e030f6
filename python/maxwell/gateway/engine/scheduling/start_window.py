"""Starts a batch's jobs only as fast as their providers have room, like TCP's slow start.

Once calls wait longer than prompt caches live, each pays for its whole history again, which uses
up the limit and lengthens the wait. Jobs that have not started cost nothing.

Until a limit pushes back, all the jobs start whose calls would wait only briefly if it did.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit

FIRST_JOBS: Final = 16
_FIRST_CAPPED_JOBS: Final = 4
_FIRST_CALLS_NS: Final = 5 * NS_PER_S
"""A few calls can fill a power cap, so only that many jobs get this long to make their first."""
_DOUBLING_NS: Final = 3 * NS_PER_S
_JOBS_PER_S_MAX: Final = 16
_CAUTIOUS_DOUBLING_NS: Final = 30 * NS_PER_S
_BLIND_DOUBLING_NS: Final = 75 * NS_PER_S
"""A limit that is not reported shows only a minute after it has been exceeded."""
_CAUTIOUS_NS: Final = 120 * NS_PER_S
"""For this long after a limit has been busy, the window grows slowly."""
_BUSY_PPM: Final = PPM // 4
"""Prompts grow, so jobs that use this much of a limit may soon use all of it."""
_REPORTED_WAIT_S: Final = 15
_GUESSED_WAIT_S: Final = 60
"""The brief wait. A limit that is not reported may be far above the guess, or may not exist."""
_GROWN_TOKENS: Final = 20_000
"""The size of a recorded agent's call in the middle of its run."""
_JOBS_PER_ENDED: Final = 4
"""Each job that ends shows that the prompts of this many grow no further."""
_LIMITS_MAX: Final = 8
_SCALE: Final = 1 << 20  # The window is in fixed point, so it can grow by less than a job.


class StartWindow:
    """The number of one batch's jobs that may be active.

    Attributes:
        held_calls: the calls of its jobs that are waiting.
        asked_ns: when the batch last wanted to start a job.
    """

    def __init__(self, now_ns: int, *, is_capped: bool) -> None:
        self.held_calls = 0
        self.asked_ns = now_ns
        self._jobs = (_FIRST_CAPPED_JOBS if is_capped else FIRST_JOBS) * _SCALE  # The window.
        self._active = 0
        """The jobs that were active at `asked_ns`."""
        self._ended = 0  # The number of jobs that have ended so far.
        self._cautious_until_ns = now_ns + _FIRST_CALLS_NS if is_capped else 0
        self._was_pushed_back = False  # A limit has been full, so `_safe_jobs` no longer applies.
        self._limits: dict[ModelLimit, None] = {}

    @property
    def has_calls(self) -> bool:
        """Whether a call of the batch has been sent, or is waiting."""
        return bool(self._limits or self.held_calls)

    def on_call(self, limit: ModelLimit) -> None:
        """Notes a limit that the batch uses."""
        self._limits[limit] = None
        if len(self._limits) > _LIMITS_MAX:
            del self._limits[next(iter(self._limits))]

    def starts(self, active: int, now_ns: int) -> int:
        """Updates the window, and returns how many jobs may start beside `active` others."""
        elapsed_ns, self.asked_ns = min(NS_PER_S, now_ns - self.asked_ns), now_ns
        self._ended, self._active = self._ended + max(0, self._active - active), active
        # If only other jobs' calls wait, the batch has less than its share.
        loads_ppm = (limit.room.load_ppm(now_ns) for limit in self._limits if not limit.queue.calls)
        load_ppm = PPM if self.held_calls else max(loads_ppm, default=0)
        if load_ppm >= _BUSY_PPM:
            self._cautious_until_ns = now_ns + _CAUTIOUS_NS
        if load_ppm >= PPM:
            self._was_pushed_back = True
            self._jobs = min(self._jobs, max(1, active) * _SCALE)
            return int(not active)
        safe_jobs = 0
        if not self._was_pushed_back:
            safe_jobs = min(map(self._safe_jobs, self._limits), default=0)
        if now_ns >= self._cautious_until_ns:
            self._jobs = max(self._jobs, min(active, safe_jobs) * _SCALE)
        if (active + 1) * _SCALE > self._jobs:
            self._jobs += self._growth_per_s(now_ns) * elapsed_ns // NS_PER_S
        return max(0, max(self._jobs // _SCALE, safe_jobs) - active)

    def _safe_jobs(self, limit: ModelLimit) -> int:
        """Returns the number of jobs whose calls a limit could serve after a brief wait."""
        if limit.queue.calls:
            return 0
        room = limit.room
        wait_s = _REPORTED_WAIT_S if room.is_reported else _GUESSED_WAIT_S
        grown, present = (room.calls_per_minute(size) * wait_s // 60 for size in (_GROWN_TOKENS, 1))
        return min(grown + _JOBS_PER_ENDED * self._ended, present)

    def _growth_per_s(self, now_ns: int) -> int:
        doubling_ns = _DOUBLING_NS
        if now_ns < self._cautious_until_ns:
            is_blind = not all(limit.room.is_reported for limit in self._limits)
            doubling_ns = _BLIND_DOUBLING_NS if is_blind else _CAUTIOUS_DOUBLING_NS
        jobs = max(self._jobs, FIRST_JOBS * _SCALE // 2)
        return min(jobs * NS_PER_S // doubling_ns, _JOBS_PER_S_MAX * _SCALE)
