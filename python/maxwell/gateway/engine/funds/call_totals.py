"""Running totals of one job's model calls, by budget and for the limits that it shares.

Budget 0, the root, is the job's. The others are sub-budgets. One with an energy or dollar limit of
its own has set those funds aside, so its calls take none of them from the job's payer.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY, Concurrency, lower
from maxwell.gateway.engine.funds.held_conversations import HeldConversations
from maxwell.gateway.engine.funds.trials import Waste
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.engine.call_state import CallTable
    from maxwell.gateway.engine.funds.budget import Balance, Purse
    from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.util.clock import Clock


class BudgetCalls:
    """The running totals of one budget's calls."""

    __slots__ = ("concurrency", "conversations", "held", "in_flight", "purse", "waiting", "waste")

    def __init__(self, purse: Purse, conversations: HeldConversations) -> None:
        self.purse: Final = purse
        self.conversations: Final = conversations
        self.concurrency: Final = Concurrency()
        self.waste: Final = Waste(), Waste()
        self.held = NOTHING
        self.in_flight = self.waiting = 0


class CallTotals:
    """Counts a job's calls and the funds that they hold, so that no decision has to add them up.

    Attributes:
        budgets: by ID, the open budgets that have had a call, and closed ones that still have one.
    """

    def __init__(
        self, table: CallTable, purses: Mapping[int, Purse], owner: PurseOwner, clock: Clock
    ) -> None:
        self._table = table
        self._purses = purses
        self._root = purses[0]
        self._owner = owner
        self._clock = clock
        self.budgets: Final[dict[int, BudgetCalls]] = {}
        self._external = NOTHING, 0  # The funds and the number of calls on another node.
        self._root_held = [0, 0]
        """The energy and dollars that calls in flight hold, outside sub-budgets' own limits."""

    def open_budget(self, number: int) -> BudgetCalls | None:
        """Returns a budget's totals, which begin with its first call; None if they are dropped."""
        if number not in self.budgets and number in self._purses:
            funds = partial(self.conversation_funds, number)
            conversations = HeldConversations(funds, self._clock.monotonic_ns)
            self.budgets[number] = BudgetCalls(self._purses[number], conversations)
        return self.budgets.get(number)

    def forget_if_closed(self, number: int) -> None:
        """Drops the totals of a closed sub-budget, unless it still has calls."""
        budget = None if number in self._purses else self.budgets.get(number)
        if budget is not None and not (budget.in_flight or budget.waiting):
            del self.budgets[number]

    def count_in_flight(self, number: int, amount: Amount, calls: int) -> None:
        """Adds funds and calls to a budget's totals. Both are negative when a call ends."""
        budget = self.budgets[number]
        budget.held += amount
        budget.in_flight += calls
        if budget.purse is not self._root:
            amount = self.from_payer(budget.purse, amount)
        self._root_held[ENERGY] += amount.energy_uj
        self._root_held[COST] += amount.cost_microusd

    def publish(self) -> None:
        """Updates the job's part in the totals of its shared limits."""
        if not self._owner.shared_limits:
            return
        in_flight = len(self._table.in_flight) + self._external[1]
        calls = in_flight + len(self._table.waiting)
        root = self.budgets.get(0)
        for member in self._owner.shared_limits:
            member.set_conversations(root.conversations.order.open_count if root else 0)
            member.update(self._root_held[member.limit.dimension], in_flight, calls)

    def set_external(self, held: Amount, count: int) -> None:
        """Replaces the totals of the job's calls that are in flight on another node."""
        change, self._external = held - self._external[0], (held, count)
        self._root_held = [a + b for a, b in zip(self._root_held, astuple(change), strict=True)]
        self.publish()

    def draws_on_root(self, purse: Purse, dimension: int) -> bool:
        """Returns whether a budget spends the job's funds, rather than ones set aside for it."""
        return purse is self._root or _source(purse, dimension) is _source(self._root, dimension)

    def from_payer(self, purse: Purse, amount: Amount) -> Amount:
        """Returns the part of an amount that no sub-budget has reserved in advance."""
        if purse is self._root:
            return amount
        return Amount(
            amount.energy_uj if self.draws_on_root(purse, ENERGY) else 0,
            amount.cost_microusd if self.draws_on_root(purse, COST) else 0,
        )

    def own_funds(self, purse: Purse) -> Funds:
        """Returns what a call could reserve if its job shared no limit."""
        return [
            room if self.draws_on_root(purse, dimension) else available(purse)[dimension]
            for dimension, room in enumerate(self._owner.own_room())
        ]

    def held_by_job(self, purse: Purse, dimension: int) -> int:
        """Returns what the job's calls in flight hold of the funds on which `purse` draws."""
        if self.draws_on_root(purse, dimension):
            return self._root_held[dimension]
        source = _source(purse, dimension)
        return sum(
            astuple(budget.held)[dimension]
            for budget in self.budgets.values()
            if _source(budget.purse, dimension) is source
        )

    def conversation_funds(self, number: int) -> Funds:
        """Returns a budget's unspent funds. Jobs split a shared limit by their conversations."""
        if (purse := self._purses.get(number)) is None:
            return None, None
        count = self.budgets[number].conversations.order.open_count
        shares: list[int | None] = [None, None]
        for member in self._owner.shared_limits:
            limit = member.limit
            is_shared = limit.jobs > 1 and self.draws_on_root(purse, limit.dimension)
            if is_shared and (room := member.room()) is not None:
                everyone = max(1, count + member.conversations_elsewhere)
                share = (room.free + limit.held) * count // everyone + room.private
                lower(shares, limit.dimension, max(0, share))
        for dimension, free in enumerate(available(purse)):
            own = free if shares[dimension] is None else self._owner.own_room()[dimension]
            if own is not None:
                lower(shares, dimension, max(0, own + self.held_by_job(purse, dimension)))
        return shares


def available(purse: Purse | None) -> tuple[int | None, int | None]:
    """Returns the energy and dollars that a call may reserve; none if its budget is closed."""
    return (0, 0) if purse is None else (purse.energy.room, purse.cost.room)


def _source(purse: Purse, dimension: int) -> object:
    balance: Balance = purse.cost if dimension == COST else purse.energy
    return balance.source
