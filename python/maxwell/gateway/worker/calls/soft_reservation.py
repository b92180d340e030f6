"""Reserves a call's expected cost, for a job whose dollar limits only stop new calls."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import FIRST_REPLY_TOKENS, SOFT_NEED_MICROUSD, Forecast
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.calls.reservation import Reserved, conversation_room
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Granted
    from maxwell.gateway.shared.rate_limit_ipc import Demand
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.call_wait import CallWait
    from maxwell.gateway.worker.loops.conversations import ConversationCall
    from maxwell.gateway.worker.pricing.cost_bounds import CostBound
    from maxwell.records.model_bill import CallRecord

_UNKNOWN_INPUT_PERCENT: Final = 150
"""A call without usage is billed this share of its likely input, to err on the high side."""


class SoftReserver:
    """Reserves the expected dollars and the worst-case energy of one call."""

    def __init__(self, bounds: CallBounds) -> None:
        self._parsed = bounds.parsed
        self._upstream = bounds.upstream
        self._bounds = bounds

    async def reserve(
        self,
        budget_client: BudgetClient,
        purse: int,
        record: CallRecord,
        wait: CallWait,
        conversation: ConversationCall | None,
    ) -> Reserved | None:
        """Reserves funds for the call. Returns None if a hard dollar limit applies after all.

        Raises:
            Refusal: the limit has been reached, or the wait is over.
        """
        usual, demand = self._bounds.bound(None), wait.demand()
        unchanged = self._bounds.unchanged_bound(usual)
        # First ask for enough energy to send the request without an added output maximum.
        offers = [usual] if unchanged is None else [unchanged, usual]
        forecast = self._forecast(demand, offers[0].longest)
        worst_case = offers[0].amount(offers[0].longest)
        need = Amount(0, min(SOFT_NEED_MICROUSD, worst_case.cost_microusd))
        if conversation is not None:
            await conversation_room(conversation, budget_client, record, wait, need, need)
            # Parallel calls arrive before the engine has answered with its better estimate.
            tokens = self._upstream.facts(self._parsed.model).longest_output or FIRST_REPLY_TOKENS
            conversation.expect(forecast.cost_microusd(tokens))
        reason = ""
        for bound in offers:
            is_optional = bound is unchanged
            most = least = bound.amount(bound.longest)
            if not is_optional:
                most += bound.allowance(self._parsed.allowance_tokens)
                least = bound.with_searches(1).amount(bound.shortest)
            granted = await budget_client.reserve(
                purse,
                Amount(most.energy_uj) + need,
                Amount(least.energy_uj) + need,
                record,
                "immediate" if is_optional else "final",
                trial=None,
                useful=None,
                wait=wait,
                is_optional=is_optional,
                forecast=forecast,
            )
            if granted.outcome == "needs_bound":
                return None
            if granted.outcome == "granted":
                if conversation is not None:
                    conversation.expect(granted.amount.cost_microusd)
                return self._within_energy(granted, bound, demand)
            reason = granted.reason
        raise Refusal("purse", reason)

    def _within_energy(self, granted: Granted, bound: CostBound, demand: Demand) -> Reserved:
        """Limits the reply only if a finite energy budget pays for it."""
        tokens = self._bounds.input_tokens
        if not self._parsed.is_media:
            tokens = min(tokens, demand.input_tokens * _UNKNOWN_INPUT_PERCENT // 100)
        energy_left, _ = granted.left
        most, limit = bound.amount(bound.longest), None
        if energy_left is not None and most.energy_uj > bound.amount(0).energy_uj:
            funds = Amount(granted.amount.energy_uj, most.cost_microusd)
            bound = bound.with_affordable_searches(funds)
            limit = bound.affordable(funds)
        needs_maximum = limit is not None and self._bounds.can_exceed(limit)
        return Reserved(
            granted.id, bound, limit, needs_maximum=needs_maximum, estimated_tokens=max(1, tokens)
        )

    def _forecast(self, demand: Demand, longest: int) -> Forecast:
        parsed, prices = self._parsed, self._upstream.terms(self._parsed.model).prices
        tokens = max(1, demand.input_tokens)
        if prices is None:
            return Forecast()
        context = parsed.context | {parsed.open_setting: self._bounds.account_default() or ""}
        kinds = parsed.rate_kinds
        input_cost, token_cost = prices.rates_microusd(kinds, tokens, context, self._bounds.at)
        if demand.cached_tokens:
            cached_cost, _ = prices.rates_microusd(((), ()), tokens, context, self._bounds.at)
            input_cost -= (input_cost - cached_cost) * demand.cached_tokens / tokens
        longest = max(longest, parsed.output_floor) * parsed.choices
        return Forecast(math.ceil(input_cost), math.ceil(token_cost * 1_000_000), longest)
