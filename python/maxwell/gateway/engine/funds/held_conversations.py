"""Keeps the calls of one budget that wait for its other conversations to finish.

If a limit may not cover all conversations, it is better to finish some than to stop all halfway.
`FinishingOrder` therefore lets each claim what it will probably still cost. A call is held if its
claim does not fit beside the others, and the most advanced conversation is released first.

A request for funds has a worst case (`most`), and the cost of its shortest useful reply (`least`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.gateway.engine.funds.finishing_order import FinishingOrder
from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallRecord


class _CommonUnit:
    """States energy and dollars in the single unit that a `FinishingOrder` needs.

    The unit is the microdollar, or the microjoule if the first reply had no price. Conversions
    round down.
    """

    def __init__(self) -> None:
        self._dimension = COST
        self._spent = NOTHING

    def on_reply(self, used: Amount) -> None:
        if self._spent == NOTHING:
            self._dimension = COST if used.cost_microusd else ENERGY
        self._spent += used

    def measure(self, amount: Amount) -> int:
        """Returns the part of an amount that is in this unit."""
        return astuple(amount)[self._dimension]

    def funds_left(self, funds: Funds) -> int | None:
        """Returns what can be spent until the first limit runs out; None if none will.

        It assumes that energy and dollars are spent in the same ratio as by the replies so far.
        """
        spent_units = self.measure(self._spent)
        limits: list[int] = []
        for left, spent in zip(funds, astuple(self._spent), strict=True):
            if left is not None and spent:
                limits.append(left * spent_units // spent)
        return min(limits, default=None)


def _worst_case(most: Amount, funds: Funds, left_units: int) -> int:
    """Returns the largest share that a call can take of any limit, as that share of `left_units`.

    The result is at least 1, so that each conversation needs some funds.
    """
    worst_units = 1
    for needed, left in zip(astuple(most), funds, strict=True):
        if left:
            worst_units = max(worst_units, needed * left_units // left)
    return worst_units


class HeldConversations:
    """Applies a `FinishingOrder` to the calls of one budget.

    A call enters with `add`. If `admits` rejects it, the caller may `hold` it until `release`
    yields it. Each call leaves with `end`, whether it was settled, denied or cancelled.

    Args:
        funds: returns what the conversations may still spend, including reservations.
        clock: returns monotonic time in nanoseconds.
    """

    def __init__(self, funds: Callable[[], Funds], clock: Callable[[], int]) -> None:
        self.order: Final = FinishingOrder(clock)
        self._funds = funds
        self._unit = _CommonUnit()
        self._held: dict[int, dict[Call, None]] = {}
        """The postponed calls of each conversation, in order of arrival."""

    @property
    def has_calls(self) -> bool:
        return bool(self._held)

    def add(self, call: Call) -> None:
        """Records a call, unless it is known or belongs to no conversation."""
        record = call.request.call
        if record.conversation and not call.is_in_conversation:
            call.is_in_conversation = True
            self.order.on_call(record.conversation, is_looping=record.loop is not None)

    def admits(self, request: Reserve) -> bool:
        conversation = request.call.conversation
        if not conversation:
            return True
        least = self._unit.measure(request.least)
        is_contended = self.order.may_hold and self.order.open_count > 1
        funds = self._funds() if is_contended else None
        if funds is None or (left := self._unit.funds_left(funds)) is None:
            # No limit matters, but a conversation that is already held waits for `release`.
            return self.order.admits(conversation, funds=None, least=least, worst=1)
        worst = _worst_case(request.most, funds, left)
        # An optional request asks for more than its call needs. Unless every conversation could
        # have as much, it is denied, so that the order judges the call by its next, smaller one.
        if request.is_optional and not self.order.covers_all(left, worst):
            return False
        return self.order.admits(conversation, left, least, worst)

    def hold(self, call: Call) -> None:
        conversation = call.request.call.conversation
        self.order.hold(conversation)
        self._held.setdefault(conversation, {})[call] = None

    def release(self) -> Iterator[Call]:
        left = self._unit.funds_left(self._funds())
        for conversation in self.order.release(left):
            yield from self._held.pop(conversation, ())

    def end(self, call: Call, record: CallRecord | None, *, is_refused: bool) -> None:
        """Forgets a call, which has a `record` if it was settled."""
        if not call.is_in_conversation:
            return
        call.is_in_conversation = False
        conversation = call.request.call.conversation
        self._stop_holding(conversation, call)
        if record is not None and _has_reached_client(record):
            self._unit.on_reply(record.used)
            self.order.on_reply(conversation, self._unit.measure(record.used), record.tools)
            is_refused = record.truncated  # A limit has cut the reply, so no next call would fit.
        self.order.on_call_ended(conversation, is_refused=is_refused)

    def _stop_holding(self, conversation: int, call: Call) -> None:
        calls = self._held.get(conversation)
        if calls is None:
            return
        calls.pop(call, None)
        if not calls:
            del self._held[conversation]


def _has_reached_client(record: CallRecord) -> bool:
    return not (record.failed or record.is_discarded)
