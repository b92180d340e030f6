"""Estimates the memory and CPU time of a batch's next task from its tasks on one machine."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

ASSUMED_BYTES: Final = 256 << 20
"""The initial estimate of a task's memory: an agent with a large SDK, or a small VM."""
ASSUMED_SMALL_BYTES: Final = 32 << 20
"""The same for copies from `--count`, which should start together, and for a cluster's commands,
which a node claims only once the earlier ones have run and fallen asleep."""
_ASLEEP_HALF_LIFE_S: Final = 1.0
_BUSY_HALF_LIFE_S: Final = 10.0
"""Tasks that all compute may still be importing their libraries, or booting."""
_SAMPLES_MAX: Final = 32
"""Only the latest tasks count, because a list's later rows or steps may differ from its first."""
_SHORT_TASK_CPU_NS: Final = 20_000_000
"""Such tasks spend most of their time being started, which costs less in groups."""
_SHORT_TASKS_PER_CORE: Final = 16
_TIMED_SHORT_TASKS_PER_CORE: Final = 4
"""The next rows may be long ones, which time out without a verdict on a tenth of a core."""
_ASLEEP_PER_WAKING: Final = 16
"""Agents wake briefly for each reply, and then count as busy until their next sample."""
_LONG_JUDGE_CPU_NS_MIN: Final = 2_000_000_000
_LONG_JUDGES_PER_CORE: Final = 6
"""With more, they would get too little of a core for their timeouts to count."""


class TaskNeeds:
    """The resource usage of a batch's tasks, each with its sandboxes and its judge.

    A task may allocate late, so the first ones prove little. The estimate is therefore at least
    `assumed_bytes`, which halves with each task that ends, and as the running ones get older.
    """

    def __init__(self, assumed_bytes: int, now_s: float) -> None:
        self._assumed_bytes = assumed_bytes
        self._halved_s = now_s
        self._peaks_bytes = deque[int](maxlen=_SAMPLES_MAX)
        self._short_in_row = 0
        self._verdicts_cpu_ns = deque[int](maxlen=_SAMPLES_MAX)

    def add_ended(self, peak_bytes: int, cpu_ns: int) -> None:
        self._assumed_bytes //= 2
        self._peaks_bytes.append(peak_bytes)
        self._short_in_row = self._short_in_row + 1 if cpu_ns < _SHORT_TASK_CPU_NS else 0

    def add_verdict(self, judge_cpu_ns: int) -> None:
        self._verdicts_cpu_ns.append(judge_cpu_ns)

    def is_long_judge(self, cpu_ns: int) -> bool:
        """Returns whether a judge has computed for far longer than others, and may never end."""
        return cpu_ns > max(_LONG_JUDGE_CPU_NS_MIN, 2 * max(self._verdicts_cpu_ns, default=0))

    def add_killed(self, peak_bytes: int, share_bytes: int) -> None:
        """Records a task that the host has killed while each could have had `share_bytes`.

        It needed more than it got, and may have grown since its last sample.
        """
        self._peaks_bytes.append(2 * max(peak_bytes, share_bytes))

    def advance(self, now_s: float, *, running: int, busy: int) -> None:
        """Lets the assumption decay while tasks are `running`, of which `busy` want a core."""
        half_life_s = _ASLEEP_HALF_LIFE_S if busy < running else _BUSY_HALF_LIFE_S
        if not running:
            self._halved_s = now_s
        elif now_s >= self._halved_s + half_life_s:
            self._assumed_bytes //= 2
            self._halved_s = now_s

    def memory_bytes(self, running_peaks_bytes: Sequence[int]) -> int:
        """Returns the memory to set aside for each task."""
        ended_bytes = _typical_peak(self._peaks_bytes)
        return max(self._assumed_bytes, ended_bytes, _typical_peak(running_peaks_bytes))

    def busy_tasks_max(
        self, cores: int, *, has_time_limit: bool, long_judges: int = 0, asleep: int = 0
    ) -> int:
        """Returns how many tasks may want a core at once, including those with `long_judges`.

        That is one per core, plus one for each task in the latest series of short ones. Without a
        time limit, one more waits, so that no core falls idle. Long judges hold up no others.
        """
        if has_time_limit:
            tasks = min(cores + self._short_in_row, _TIMED_SHORT_TASKS_PER_CORE * cores)
        else:
            waiting = 1 + self._short_in_row + asleep // _ASLEEP_PER_WAKING
            tasks = min(cores + waiting, _SHORT_TASKS_PER_CORE * cores)
        return tasks + min(long_judges, _LONG_JUDGES_PER_CORE * cores)


def _typical_peak(peaks_bytes: Sequence[int]) -> int:
    """Returns the 90th percentile, or up to twice the mean if a few peaks are far above that.

    With the maximum, one outlier would make hundreds of small tasks take turns.

    >>> _typical_peak([10, 50]), _typical_peak([10] * 19 + [1_010])
    (50, 120)
    """
    if not peaks_bytes:
        return 0
    ordered = sorted(peaks_bytes)
    percentile = ordered[len(ordered) * 9 // 10]
    mean = sum(ordered) // len(ordered)
    return min(ordered[-1], max(percentile, 2 * mean))
