"""Turns one card's samples into cumulative energy, in total and above its idle power.

A sample has the card's energy *counter*, its power, or both. The total follows the counter, and
integrated power stands in while that cannot be used. If the counter stands still for 2 s at 50 W,
100 J are advanced to the total. If it then steps by 120 J, only the other 20 J are added.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from msgspec.structs import replace

from maxwell.energy.gpu.idle_baseline import IdleBaseline
from maxwell.energy.gpu.readings import Gap, Reading, Sample
from maxwell.units import NS_PER_S

_FROZEN_NS: Final = NS_PER_S // 2
_COOLING_NS: Final = 60 * NS_PER_S
_CHECK_MIN_NS: Final = 3 * NS_PER_S  # `_mismatch_percent` compares the last 3 to 60 s.
_CHECK_MAX_NS: Final = 60 * NS_PER_S
_TOLERANCE_PERCENT: Final = 15
# A counter that advances by more than 1 MJ plus 5 kW has jumped, for example back from zero.
_JUMP_UJ: Final = 10**12
_JUMP_MW: Final = 5_000_000


def _energy_uj(power_mw: int, duration_ns: int) -> int:
    return power_mw * duration_ns // 1_000_000


class CardMeter:
    """Updates `reading`. Call `resume` when watching begins, and then `add` for each sample."""

    def __init__(self, uuid: str) -> None:
        self.reading = Reading(uuid=uuid)
        self._idle = IdleBaseline()
        self.resume(0)

    def resume(self, now_ns: int) -> None:
        """Starts a period of watching. Energy used since the previous period is left out."""
        # A recently used card may still be in a high power state, so it keeps its baseline.
        cooling = now_ns - self.reading.at_ns < _COOLING_NS
        if not cooling or self._idle.shared or self._idle.power_mw is None:
            self._idle = IdleBaseline()
        self._resumed_ns = now_ns
        self._previous: Sample | None = None
        self._counter_uj: int | None = None
        self._changed_ns = now_ns  # When the counter last changed.
        # Power integrated since the counter last changed, and the part already in the total.
        self._pending_uj = self._advanced_uj = 0
        self._deficit_uj = 0  # How far recent polls fell below idle; see `_above_idle`.
        self._history: deque[Reading] = deque()
        self.reading = replace(self.reading, idle_mw=None, gap=None, pids=(), mismatch_percent=0)

    def interrupt(self, gap: Gap) -> None:
        """Records that the card cannot be read."""
        if self.reading.gap != gap:
            self._count_gap(gap)
            self.reading = replace(self.reading, gap=gap)

    def add(self, sample: Sample) -> None:
        if sample.at_ns < self._resumed_ns:
            return
        if sample.lost or (sample.counter_uj is None and sample.power_mw is None):
            self.interrupt("lost" if sample.lost else "unsupported")
            return
        previous, self._previous = self._previous or sample, sample
        elapsed_ns = sample.at_ns - previous.at_ns
        powers = [s.power_mw for s in (previous, sample) if s.power_mw is not None]
        integrated_uj = _energy_uj(sum(powers) // max(len(powers), 1), elapsed_ns)
        self._pending_uj += integrated_uj
        used_uj = self._advance(sample)
        # `counting`: the total follows the counter. `is_blind`: the counter has stood still for
        # seconds, and the card reports no power that could stand in for it.
        counting = sample.counter_uj is not None and not self._advanced_uj
        is_blind = sample.power_mw is None and sample.at_ns - self._changed_ns >= _CHECK_MIN_NS
        self.reading = replace(
            self.reading,
            at_ns=sample.at_ns,
            total_uj=self.reading.total_uj + used_uj,
            counter_uj=sample.counter_uj,
            above_idle_uj=self.reading.above_idle_uj + self._above_idle(used_uj, elapsed_ns),
            integrated_uj=self.reading.integrated_uj + integrated_uj,
            power_mw=sample.power_mw,
            pids=sample.pids,
            mps=sample.mps,
            source="counter" if counting else sample.power_source,
            counter_frozen=sample.counter_uj is not None and (is_blind or not counting),
            gap=None,
        )
        self._history.append(self.reading)
        while sample.at_ns - self._history[0].at_ns > _CHECK_MAX_NS:
            self._history.popleft()
        power_mw = self._counter_slope_mw() if sample.power_mw is None else sample.power_mw
        if power_mw is not None:
            self._idle.add(sample, power_mw)
        self.reading = replace(
            self.reading,
            idle_mw=self._idle.power_mw,
            idle_shared=self._idle.shared,
            idle_unknown=self._idle.provisional,
            mismatch_percent=self._mismatch_percent(),
        )

    def _count_gap(self, gap: Gap) -> None:
        self._history.clear()
        self.reading = replace(self.reading, gaps=self.reading.gaps + 1, last_gap=gap)

    def _advance(self, sample: Sample) -> int:
        """Follows the counter to a new sample, and returns the energy to add to the total.

        While the counter is missing or has stood still for `_FROZEN_NS`, integrated power is added
        instead, and then deducted from the counter's next step.
        """
        unchanged_ns = sample.at_ns - self._changed_ns
        used_uj = self._pending_uj - self._advanced_uj
        if sample.counter_uj is None or sample.counter_uj == self._counter_uj:
            if sample.counter_uj is not None and unchanged_ns < _FROZEN_NS:
                return 0
            self._advanced_uj = self._pending_uj
            return used_uj
        if self._counter_uj is not None:
            step_uj = sample.counter_uj - self._counter_uj
            if 0 < step_uj <= _JUMP_UJ + _energy_uj(_JUMP_MW, unchanged_ns):
                used_uj = max(step_uj - self._advanced_uj, 0)
            else:
                self._count_gap("reset")
        self._counter_uj, self._changed_ns = sample.counter_uj, sample.at_ns
        self._pending_uj = self._advanced_uj = 0
        return used_uj

    def _above_idle(self, used_uj: int, elapsed_ns: int) -> int:
        idle_mw = self._idle.power_mw
        if idle_mw is None:
            return 0
        # One poll can miss a counter update and the next can see two. Carrying the shortfall
        # forward cancels that, and the cap keeps a quiet hour from paying for later work.
        excess_uj = used_uj - _energy_uj(idle_mw, elapsed_ns) - self._deficit_uj
        self._deficit_uj = min(max(-excess_uj, 0), _energy_uj(idle_mw, NS_PER_S))
        return max(excess_uj, 0)

    def _counter_slope_mw(self) -> int | None:
        for earlier in reversed(self._history):
            if (span_ns := self.reading.at_ns - earlier.at_ns) >= NS_PER_S:
                return (self.reading.total_uj - earlier.total_uj) * 1_000_000 // span_ns
        return None

    def _mismatch_percent(self) -> int:
        """Returns how far the total strays from integrated power, or 0 if that is tolerable."""
        first, last = self._history[0], self.reading
        span_ns = last.at_ns - first.at_ns
        integrated_uj = last.integrated_uj - first.integrated_uj
        if span_ns < _CHECK_MIN_NS or not integrated_uj:
            return 0
        difference_uj = abs(last.total_uj - first.total_uj - integrated_uj)
        # Power can lag the counter by up to a second, which matters after a load step.
        peak_mw = max(last.power_mw or 0, self._counter_slope_mw() or 0)
        if difference_uj <= _energy_uj(peak_mw, NS_PER_S):
            return 0
        percent = difference_uj * 100 // integrated_uj
        return percent if percent > _TOLERANCE_PERCENT else 0
