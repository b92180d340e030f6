"""Starts a batch's jobs only as fast as their providers have room, like TCP's slow start.

Once calls wait longer than prompt caches live, each pays for its whole history again, which uses
up the limit and lengthens the wait. Jobs that have not started cost nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit

FIRST_JOBS: Final = 16
_DOUBLING_NS: Final = 3 * NS_PER_S
_JOBS_PER_S_MAX: Final = 16
_CAUTIOUS_DOUBLING_NS: Final = 30 * NS_PER_S
_BLIND_DOUBLING_NS: Final = 75 * NS_PER_S
"""A limit that is not reported shows only a minute after it has been exceeded."""
_CAUTIOUS_NS: Final = 120 * NS_PER_S
"""For this long after a limit has been busy, the window grows slowly."""
_BUSY_PPM: Final = PPM // 4
"""Prompts grow, so jobs that use this much of a limit may soon use all of it."""
_AHEAD_FACTOR_MAX: Final = 10
_LIMITS_MAX: Final = 8
_SCALE: Final = 1 << 20


class StartWindow:
    """The number of one batch's jobs that may be active.

    Attributes:
        held_calls: the calls of its jobs that are waiting.
        asked_ns: when the batch last wanted to start a job.
    """

    def __init__(self, now_ns: int) -> None:
        self.held_calls = 0
        self.asked_ns = now_ns
        self._jobs = FIRST_JOBS * _SCALE
        self._active = 0
        """The jobs that were active at `asked_ns`."""
        self._cautious_until_ns = 0
        self._limits: dict[ModelLimit, None] = {}

    def on_call(self, limit: ModelLimit) -> None:
        """Notes a limit that the batch uses."""
        self._limits[limit] = None
        if len(self._limits) > _LIMITS_MAX:
            del self._limits[next(iter(self._limits))]

    def allows(self, active: int, now_ns: int) -> bool:
        """Returns whether a job may start beside `active` others."""
        elapsed_ns, self.asked_ns = min(NS_PER_S, now_ns - self.asked_ns), now_ns
        ended, self._active = max(0, self._active - active), active
        # If only other jobs' calls wait, the batch has less than its share.
        loads_ppm = (limit.room.load_ppm(now_ns) for limit in self._limits if not limit.queue.calls)
        load_ppm = PPM if self.held_calls else max(loads_ppm, default=0)
        if load_ppm >= _BUSY_PPM:
            self._cautious_until_ns = now_ns + _CAUTIOUS_NS
        if load_ppm >= PPM:
            self._jobs = min(self._jobs, max(1, active) * _SCALE)
            return not active
        is_cautious = now_ns < self._cautious_until_ns
        is_blind = not all(limit.room.is_reported for limit in self._limits)
        if ended and load_ppm and not is_cautious:
            self._widen(active + ended, ended, load_ppm)
        wanted = active + 1
        if load_ppm and not (is_cautious or is_blind):
            # While its total holds a batch back, the jobs that run show how many more would fit.
            wanted += min(active * _BUSY_PPM // load_ppm, active * _AHEAD_FACTOR_MAX)
        if wanted * _SCALE > self._jobs:
            cautious_ns = _BLIND_DOUBLING_NS if is_blind else _CAUTIOUS_DOUBLING_NS
            doubling_ns = cautious_ns if is_cautious else _DOUBLING_NS
            jobs = max(self._jobs, FIRST_JOBS * _SCALE // 2)
            per_s = min(jobs * NS_PER_S // doubling_ns, _JOBS_PER_S_MAX * _SCALE)
            self._jobs += per_s * elapsed_ns // NS_PER_S
        return (active + 1) * _SCALE <= self._jobs

    def _widen(self, jobs: int, ended: int, load_ppm: int) -> None:
        """Adds room for jobs like those that have just `ended`, whose prompts grow no further."""
        fitting = min(jobs * _BUSY_PPM // load_ppm, jobs * _AHEAD_FACTOR_MAX)
        widened = min(self._jobs + ended * _AHEAD_FACTOR_MAX * _SCALE, fitting * _SCALE)
        self._jobs = max(self._jobs, widened)
