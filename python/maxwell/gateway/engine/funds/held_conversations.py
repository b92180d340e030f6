"""Keeps the calls of one budget that wait for its other conversations to finish."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.gateway.engine.funds.finishing_order import FinishingOrder
from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.model_bill import CallRecord


class HeldConversations:
    """Applies a `FinishingOrder` to reservation requests.

    It counts in dollars, or in energy if the first reply had no price. The other limit is converted
    at the ratio of the replies so far.

    Args:
        funds: returns what the conversations may still spend, including reservations.
        clock: returns monotonic time in nanoseconds.
    """

    def __init__(self, funds: Callable[[], Funds], clock: Callable[[], int]) -> None:
        self.order: Final = FinishingOrder(clock)
        self._funds = funds
        self._conversations: dict[int, int] = {}
        """The conversation of each request that has not ended."""
        self._held: dict[int, dict[int, Reserve]] = {}
        self._spent, self._unit = NOTHING, COST

    @property
    def has_calls(self) -> bool:
        return bool(self._held)

    def add(self, request: Reserve) -> None:
        """Records a request, unless it is known or belongs to no conversation."""
        call = request.call
        if call.conversation and request.id not in self._conversations:
            self._conversations[request.id] = call.conversation
            self.order.on_call(call.conversation, is_looping=call.loop is not None)

    def admits(self, request: Reserve) -> bool:
        """Returns whether a request may go on. If not, a final one is kept for `release`."""
        if not (number := request.call.conversation):
            return True
        left, worst = None, 0
        is_contended = self.order.may_hold and self.order.open_count > 1
        if is_contended and (left := self._in_unit(funds := self._funds())):
            pairs = zip(astuple(request.most), funds, strict=True)
            worst = max(most * left // units for most, units in pairs if units)
        if self.order.admits(number, left, astuple(request.least)[self._unit], max(1, worst)):
            return True
        if request.mode == "final":
            self.order.hold(number)
            self._held.setdefault(number, {})[request.id] = request
        return False

    def release(self) -> Iterator[Reserve]:
        """Yields the requests that need not be kept any longer."""
        for number in self.order.release(self._in_unit(self._funds())):
            yield from self._held.pop(number, {}).values()

    def end(self, request_id: int, call: CallRecord | None, *, is_refused: bool) -> None:
        """Forgets a request. `call` is its record if it was settled."""
        if not (number := self._conversations.pop(request_id, 0)):
            return
        if (held := self._held.get(number)) and held.pop(request_id, None) and not held:
            del self._held[number]
        if call is not None and not (call.failed or call.is_discarded):
            if self._spent == NOTHING:
                self._unit = COST if call.used.cost_microusd else ENERGY
            self._spent += call.used
            self.order.on_reply(number, astuple(call.used)[self._unit], call.tools)
            is_refused = call.truncated
        self.order.on_call_ended(number, is_refused=is_refused)

    def _in_unit(self, funds: Funds) -> int | None:
        spent = astuple(self._spent)
        pairs = zip(funds, spent, strict=True)
        limits = (left * spent[self._unit] // n for left, n in pairs if n and left is not None)
        return min(limits, default=None)
