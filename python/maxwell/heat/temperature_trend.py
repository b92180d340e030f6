"""Distinguishes failed cooling from added load without a thermal model.

A real die jumps by 20 to 30 K when load starts, and the metered power may omit other programs. The
size and speed of a rise therefore prove nothing. Two patterns do indicate failed cooling: a rise
that does not slow down at constant power, and a gradual rise from a plateau while the power falls.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from statistics import fmean
from typing import TYPE_CHECKING, Final

from maxwell.heat.overheat_state_machine import is_hot

if TYPE_CHECKING:
    from maxwell.heat.settings import HeatSettings

BLOCKS: Final = 5  # A steady rise or a plateau spans this many blocks of `BLOCK_S`.
BLOCK_S: Final = 4.0
"""Readings are averaged over this time, which smooths a sensor's steps of 1 K."""
BLOCKS_KEPT: Final = 75
STEADY_RATIO: Final = 0.8
"""A rise is steady if all slopes between blocks reach this fraction of the steepest."""
SLOPE_K_PER_S_MIN: Final = 0.4
"""A slower rise spans too few sensor steps to show whether it is levelling off."""
POWER_NOISE_RATIO: Final = 1.1
WARM_UP_S: Final = 60.0
"""Time for which an increase in load explains a rise."""
PLATEAU_K: Final = 1.5
FAILURE_SIGNS: Final = ((8.0, 0.9), (3.0, 2 / 3))
"""Pairs of a rise above a plateau, in K, and the fraction of its power that cannot cause it."""
JUMP_RATIO: Final = 0.75
"""A change is a jump if this fraction of it takes only two blocks."""
PEAK_TOLERANCE_K: Final = 1.0


class TemperatureTrend:
    """Tracks the signs of failed cooling.

    Attributes:
        slope_k_per_s: the slope of a sustained rise that added load does not explain, or 0.
        defies_throttling: whether the temperature has risen gradually while the power fell.
        is_boosting: whether added load has just taken the CPU to its limit, as its design allows.
    """

    def __init__(self, settings: HeatSettings) -> None:
        self._settings = settings
        self._history: deque[tuple[float, float, float]] = deque()  # Time, temperature, power.
        self._blocks: deque[tuple[float, float]] = deque(maxlen=BLOCKS_KEPT)  # Mean °C and W.
        # Until `_explained_until_s`, added load explains a rise. `_unsteady_s` is the latest time
        # without a steady, unexplained one.
        self._block_end_s = self._explained_until_s = self._boost_until_s = self._unsteady_s = 0.0
        self.slope_k_per_s = 0.0
        self.defies_throttling = self.is_boosting = False

    def expect_rise(self, now_s: float) -> None:
        """Records added load that the metered power may not show."""
        self._explained_until_s = now_s + WARM_UP_S
        self._blocks.clear()

    def update(self, now_s: float, t_c: float, power_w: float) -> None:
        """Processes a filtered temperature and power. Times must increase."""
        self._history.append((now_s, t_c, power_w))
        while now_s - self._history[0][0] >= BLOCKS * BLOCK_S:
            self._history.popleft()
        if power_w > POWER_NOISE_RATIO * self._history[0][2]:
            self._explained_until_s = now_s + WARM_UP_S
        is_explained = now_s < self._explained_until_s
        has_power_risen = power_w > POWER_NOISE_RATIO * min(row[2] for row in self._history)
        if (is_explained or has_power_risen) and not is_hot(self._settings, t_c):
            self._boost_until_s = now_s + self._settings.boost_s
        self.is_boosting = now_s < self._boost_until_s
        is_warm = t_c > self._settings.distress_floor_c
        slope = 0.0 if is_explained else self._sustained_slope(now_s)
        if not slope:
            self._unsteady_s = now_s
        # The steps of a slow sensor can look steady for one alignment of the blocks.
        self.slope_k_per_s = slope if is_warm and now_s - self._unsteady_s >= BLOCK_S else 0.0
        if now_s >= self._block_end_s:
            self._block_end_s = now_s + BLOCK_S
            block = [row for row in self._history if now_s - row[0] < BLOCK_S]
            self._blocks.append((fmean(row[1] for row in block), fmean(row[2] for row in block)))
            self.defies_throttling = is_warm and self._has_left_plateau()

    def _sustained_slope(self, now_s: float) -> float:
        blocks: list[list[float]] = [[] for _ in range(BLOCKS)]
        for at_s, t_c, _ in self._history:
            blocks[int((now_s - at_s) / BLOCK_S)].append(t_c)
        if not all(blocks):
            return 0.0
        means = [sum(block) / len(block) for block in blocks]
        slopes = [(newer - older) / BLOCK_S for newer, older in pairwise(means)]
        slope = min(slopes)
        return slope if slope >= max(STEADY_RATIO * max(slopes), SLOPE_K_PER_S_MIN) else 0.0

    def _has_left_plateau(self) -> bool:
        temperatures = [t_c for t_c, _ in self._blocks]
        powers = [power_w for _, power_w in self._blocks]
        return any(
            _shows_failure(temperatures[start:], powers[start:])
            for start in range(len(powers) - BLOCKS)
        )


def _shows_failure(temperatures: list[float], powers: list[float]) -> bool:
    """Returns whether the blocks start with a plateau, and end hotter at a lower power."""
    plateau_c, plateau_w = temperatures[:BLOCKS], powers[:BLOCKS]
    rise_k = temperatures[-1] - fmean(plateau_c)
    return (
        max(plateau_c) - min(plateau_c) <= PLATEAU_K
        and any(rise_k > k and powers[-1] < ratio * min(plateau_w) for k, ratio in FAILURE_SIGNS)
        and max(powers) <= POWER_NOISE_RATIO * max(plateau_w)
        and temperatures[-1] > max(temperatures) - PEAK_TOLERANCE_K
        # A jump shows that load has moved to a few boosted cores, or to other programs.
        and all(
            after - before < JUMP_RATIO * rise_k
            for before, after in zip(temperatures, temperatures[2:], strict=False)
        )
    )
