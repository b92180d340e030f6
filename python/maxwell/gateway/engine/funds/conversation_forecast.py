"""Learns from a budget's conversations what they cost, how long they pause and how they end."""

from __future__ import annotations

from typing import Final

from maxwell.units import NS_PER_S

_UNKNOWN_PERCENT: Final = 600
_HALVING_STEPS: Final = 8
"""Until one has finished, a conversation needs this share of its cost so far once more.

The share falls to half over that many steps.
"""
_OUTLIER_PERCENT: Final = 150
"""The same for one that is longer than all that have finished."""
_OVERLONG_STEPS: Final = 40
_FINISHED_MAX: Final = 16
_ENDINGS_MAX: Final = 256
_PATIENCE_NS_MIN: Final = 3 * NS_PER_S
_PATIENCE_NS_MAX: Final = 120 * NS_PER_S
_SIDE_WORK_FACTOR_MAX: Final = 4


class Forecast:
    """Estimates in bounded time and memory. A step is one reply, and costs are in any one unit.

    Attributes:
        continued: the number of conversations that have made a second call.
        side_work: the cost of sub-agents and graders.
        patience_ns: the silence after which a conversation counts as ended.
    """

    def __init__(self) -> None:
        self.continued = self._begun = self._spent = self.side_work = self._first_cost = 0
        self.patience_ns = _PATIENCE_NS_MIN
        self._finished: dict[int, tuple[int, int]] = {}  # The steps and cost of recent ones.
        # Whether a reply that calls this tool, or none, ends its conversation. Inspect, smolagents
        # and Pydantic AI deliver their answers through these tools.
        self._is_last: dict[str, bool] = dict.fromkeys(
            ("", "submit", "final_answer", "final_result"), True
        )

    @property
    def do_most_continue(self) -> bool:
        return 2 * self.continued > self._begun

    @property
    def has_finished(self) -> bool:
        return bool(self._finished)

    def rest(self, steps: int, spent: int, last_cost: int) -> int:
        """Returns what a conversation will probably still cost, with sub-agents and graders."""
        last_cost = last_cost or self._first_cost
        rests = [
            max(total - spent, (length - steps) * last_cost)
            for length, total in self._finished.values()
            if length > steps
        ]
        unknown = _UNKNOWN_PERCENT * _HALVING_STEPS // (_HALVING_STEPS + steps)
        percent = _OUTLIER_PERCENT if self._finished else max(_OUTLIER_PERCENT, unknown)
        rest = sum(rests) // len(rests) if rests else (spent + last_cost) * percent // 100
        own = max(1, self._spent - self.side_work, self._spent // _SIDE_WORK_FACTOR_MAX)
        return max(1, rest * self._spent // own)  # Side work adds to it in the ratio seen so far.

    def is_overlong(self, steps: int) -> bool:
        """Returns whether a conversation is so long that it may never end."""
        is_long = steps * (1 + len(self._finished)) > _OVERLONG_STEPS
        return is_long and all(steps > 2 * length for length, _ in self._finished.values())

    def is_last(self, tools: tuple[str, ...]) -> bool:
        """Returns whether a reply with these tool calls ends its conversation."""
        return self._is_last.get(tools[-1] if tools else "", False)

    def on_reply(self, steps: int, cost: int) -> None:
        self._spent += cost
        if steps == 1:
            self._begun, self._first_cost = self._begun + 1, cost

    def on_continued(self, number: int, steps: int, tools: tuple[str, ...], pause_ns: int) -> None:
        """Records a call that follows a reply with `tools`."""
        self.continued += steps == 1
        self._finished.pop(number, None)
        name = tools[-1] if tools else ""
        if name in self._is_last or len(self._is_last) < _ENDINGS_MAX:
            self._is_last[name] = False
        patience_ns = min(_PATIENCE_NS_MAX, _PATIENCE_NS_MIN + pause_ns * 3 // 2)
        self.patience_ns = max(self.patience_ns, patience_ns)

    def on_silence(self, tools: tuple[str, ...]) -> bool:
        """Records that no call has followed a reply. Returns whether that suggests an end."""
        if tools and self.continued and len(self._is_last) < _ENDINGS_MAX:
            self._is_last.setdefault(tools[-1], True)
        return not tools or self.is_last(tools)

    def on_side_work(self, cost: int) -> None:
        """Records the cost of a sub-agent or a single call that has finished."""
        self.side_work += cost

    def on_finished(self, number: int, steps: int, cost: int) -> None:
        self._finished[number] = steps, cost
        if len(self._finished) > _FINISHED_MAX:
            del self._finished[next(iter(self._finished))]
