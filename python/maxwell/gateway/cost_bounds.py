"""Computes the worst-case cost of a model call as a function of its output token limit."""

from __future__ import annotations

from bisect import bisect_right
from decimal import Decimal
from math import ceil
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.model_request import Attempt, ModelRequest
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from maxwell.gateway.model_rate_lookup import ModelRates

SHORTEST_TOKENS: Final = 256
"""Minimum output token limit, excluding thinking. A call that cannot afford it is rejected."""
DEFAULT_OUTPUT_MAX: Final = 128_000
"""Output token limit to assume if neither the request nor the model specifies one."""


class _Pass(NamedTuple):
    terms: ModelRates
    input_tokens: int
    output_floor: int
    output_max: int
    input_microusd: Decimal
    token_microusd: Decimal


class CostBound:
    """An upper bound on a request's cost, including fallback models and input summarization.

    Args:
        terms_of: returns a model's rates; None means a model chosen by the provider.
        input_tokens: an upper bound on the input size.
        contexts: the pricing settings that may apply; the most expensive is used.
        at: the time of the request.
        has_limit: whether the endpoint accepts an output token limit.

    Attributes:
        longest: the output token limit at which the gateway truncates nothing.
        shortest: the lowest output token limit at which the call is allowed.
    """

    def __init__(
        self,
        request: ModelRequest,
        terms_of: Callable[[str | None], ModelRates],
        input_tokens: int,
        contexts: Sequence[dict[str, str]],
        at: datetime,
        *,
        has_limit: bool,
    ) -> None:
        self._choices = request.choices
        self._passes: list[_Pass] = []
        requested = request.output_tokens if has_limit else 0
        if requested is None:
            requested = terms_of(request.model).output_max or DEFAULT_OUTPUT_MAX
        kinds = request.input_kinds, request.output_kinds
        for attempt in (
            Attempt(request.model, output_floor=request.output_floor),
            *request.attempts,
        ):
            terms = terms_of(attempt.model)
            # Providers reject input beyond the context window free of charge.
            window = None if request.is_batch else terms.context_window
            input_count = min(input_tokens, window or input_tokens)
            rates = [(Decimal(0), Decimal(0))]
            if terms.prices is not None:
                speed = {"speed": attempt.speed} if attempt.speed else {}
                rates = [
                    terms.prices.rates_microusd(kinds, input_count, c | speed, at) for c in contexts
                ]
            output = attempt.output_floor, attempt.output_tokens or requested
            highest = max(rate[0] for rate in rates), max(rate[1] for rate in rates)
            self._passes.append(_Pass(terms, input_count, *output, *highest))
        self.longest = max(entry.output_max for entry in self._passes)
        self.shortest = min(self.longest, request.thinking_tokens + SHORTEST_TOKENS)

    def amount(self, output_tokens: int) -> Amount:
        """Returns the worst-case cost of the call for an output token limit."""
        energy_uj, cost = 0, Decimal(0)
        for entry in self._passes:
            output_count = (
                max(entry.output_floor, min(output_tokens, entry.output_max)) * self._choices
            )
            energy_uj += entry.terms.energy_uj(entry.input_tokens, output_count, self._choices)
            cost += entry.input_microusd + output_count * entry.token_microusd
        return Amount(energy_uj, ceil(cost))

    def affordable(self, funds: Amount) -> int:
        """Returns the highest output token limit that `funds` cover, but at least `shortest`."""

        def exceeds(tokens: int) -> bool:
            needed = self.amount(tokens)
            return needed.energy_uj > funds.energy_uj or needed.cost_microusd > funds.cost_microusd

        if not exceeds(self.longest):
            return self.longest
        return max(self.shortest, bisect_right(range(self.longest), False, key=exceeds) - 1)
