"""Learns from each model's replies how much room a trial needs, and what a call will cost.

Room is the trial's output maximum. A reply that it cuts is paid for, discarded and requested again.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import FIRST_REPLY_TOKENS

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Forecast
    from maxwell.records.model_bill import CallRecord

_MODELS_MAX: Final = 1_024
_REPLIES_KEPT: Final = 256
_FIRST_TOKENS: Final = 4_096
_HALVED_AFTER: Final = 8
"""Trials get at least `_FIRST_TOKENS` at first, and half as many after this many replies."""
_HEADROOM: Final = 2
_WASTE_PERCENT: Final = 3
"""Trials leave no room for long replies that are so rare that resending adds at most this."""
_INPUT_PER_OUTPUT: Final = 8
"""The number of input tokens that usually cost as much as one output token."""
_MEAN_OF_CALLS: Final = 32
_IN_FLIGHT_FACTOR: Final = 1.5
"""Short replies end first, so those in flight are longer than the mean of those that have ended."""


class RecentCosts:
    """Moving averages of one model's calls under soft limits."""

    def __init__(self) -> None:
        self._calls = 0
        self._output_tokens = 0.0
        self._unforeseen_microusd = 0.0
        """The cost that forecasts leave out, such as that of hosted tools and large files."""

    def add(self, call: CallRecord, forecast: Forecast) -> None:
        """Learns from a settled call."""
        if call.failed or not call.used.cost_microusd:
            return
        self._calls = min(self._calls + 1, _MEAN_OF_CALLS)
        unforeseen = call.used.cost_microusd - forecast.cost_microusd(call.output_tokens)
        self._output_tokens += (call.output_tokens - self._output_tokens) / self._calls
        self._unforeseen_microusd += (unforeseen - self._unforeseen_microusd) / self._calls

    def expected_microusd(self, forecast: Forecast) -> int:
        """Returns the expected cost of a call."""
        if not self._calls:
            return forecast.cost_microusd(FIRST_REPLY_TOKENS)
        cost = forecast.cost_microusd(round(self._output_tokens * _IN_FLIGHT_FACTOR))
        return cost + max(0, round(self._unforeseen_microusd)) if cost else 0


class ReplyLengths:
    """The recent replies of one model.

    Attributes:
        confidence: grows with each whole reply, and halves with each discarded one.
        count: the number of replies so far.
    """

    def __init__(self) -> None:
        self._replies: deque[tuple[int, int]] = deque(maxlen=_REPLIES_KEPT)
        """The output of each, and the cost of its input in output tokens."""
        self._usual: int | None = None
        self.confidence = 0
        self.count = 0
        self.costs: Final = RecentCosts()

    def add(self, call: CallRecord) -> None:
        """Learns from a settled call."""
        if call.is_discarded or (call.counted and not (call.failed or call.estimated)):
            self._replies.append((call.output_tokens, call.input_tokens // _INPUT_PER_OUTPUT))
            self._usual = None
            self.count += 1
            self.confidence = self.confidence // 2 if call.is_discarded else self.confidence + 1

    def room(self, input_tokens: int, cut_tokens: int) -> int | None:
        """Returns the output maximum for a trial; None if no reply suggests a sufficient one.

        `cut_tokens` is the maximum at which the call's last reply was cut, or 0.
        """
        if cut_tokens:
            longest, _ = max(self._replies, default=(0, 0))
            return _HEADROOM * longest if longest > cut_tokens else None
        if self._usual is None:
            self._usual = self._usual_room()
        # Room that costs less than the input saves little, and risks paying for the input twice.
        return max(self._usual, input_tokens // _INPUT_PER_OUTPUT)

    def _usual_room(self) -> int:
        """Returns the least room at which cutting the longer replies wastes little enough."""
        floor = best = _FIRST_TOKENS * _HALVED_AFTER // (_HALVED_AFTER + len(self._replies))
        allowed = sum(map(sum, self._replies)) * _WASTE_PERCENT // 100
        for longer, (output, input_cost) in enumerate(sorted(self._replies, reverse=True)):
            room = max(floor, _HEADROOM * output)
            if longer * room <= allowed:  # Each longer reply would waste `room`, and its input.
                best = room
            allowed -= input_cost
        return best


class ReplyHistory:
    """The `ReplyLengths` of the most recently used models."""

    def __init__(self) -> None:
        self._models: dict[tuple[str, str], ReplyLengths] = {}

    def of(self, call: CallRecord) -> ReplyLengths:
        key = call.provider, call.model
        lengths = self._models[key] = self._models.pop(key, None) or ReplyLengths()
        if len(self._models) > _MODELS_MAX:
            del self._models[next(iter(self._models))]
        return lengths
