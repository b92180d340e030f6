"""Computes the worst-case cost of a model call as a function of its output and its searches.

Each search by the provider starts a round, in which the model reads all input again. Markers are
the gateway's requests to cache the prompt, which make the input dearer.
"""

from __future__ import annotations

from bisect import bisect_right
from decimal import Decimal
from math import ceil
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.worker.parsing.model_request import Attempt, ModelRequest
from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates
from maxwell.gateway.worker.pricing.tool_search import ROUNDS_MAX
from maxwell.gateway.worker.pricing.web_search import AMPLE_OUTPUT_TOKENS
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime


SHORTEST_TOKENS: Final = 256
"""Minimum output token limit, excluding thinking. A call that cannot afford it is rejected."""
DEFAULT_OUTPUT_MAX: Final = 128_000
"""Output token limit to assume if neither the request nor the model specifies one."""
_WHOLE_BOUND_MAX: Final = 131_072
"""A model's own bound replaces the default up to this size, which is a common context."""
_LASTING_DIVISOR: Final = 3
"""A conversation that must keep its maximum of searches starts within a third of the funds."""
_LASTING_OUTPUT_TOKENS: Final = 4_096
"""The output that this share must cover. Unlike searches, a higher maximum can be lowered later."""
_FREE: Final = Decimal(0)


def _assumed_output_max(terms: ModelRates) -> int:
    """Returns the output tokens to reserve for a request that states no maximum."""
    if terms.output_max:
        return terms.output_max
    if terms.own_output_max and terms.own_output_max <= _WHOLE_BOUND_MAX:
        return terms.own_output_max
    return DEFAULT_OUTPUT_MAX


class _Pass(msgspec.Struct):
    """One model's run over the request. The bound assumes that every pass is billed."""

    terms: ModelRates
    input_tokens: int
    output_floor: int
    output_max: int
    input_microusd: Decimal
    token_microusd: Decimal
    search_microusd: Decimal
    searched_token_microusd: Decimal
    """The price of an input token in a call that searches."""


class CostBound:
    """An upper bound on a request's cost, including fallback models and input summarization.

    `amount` gives the cost for an output limit, and `affordable` is its inverse. Each `with…`
    method may return a cheaper bound, with fewer searches or no markers, for when funds are short.

    Args:
        terms_of: returns a model's rates; None means a model chosen by the provider.
        input_tokens: an upper bound on the input size.
        contexts: the pricing settings that may apply; the most expensive is used.
        has_limit: whether the endpoint accepts an output token limit.

    Attributes:
        longest: the output token limit at which the gateway truncates nothing.
        shortest: the lowest output token limit at which the call is allowed.
        searches_max: the maximum of web searches that the request must state, if any.
        covers_markers: whether it includes the writes of cache markers that the gateway adds.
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
        self._request = request
        self.covers_markers = request.gets_markers
        self._arguments = terms_of, input_tokens, contexts, at
        self._has_limit = has_limit
        search = request.search
        self._has_rounds = request.has_searches
        self.searches_max = search.uses if search and search.is_adjustable else None
        self._passes: list[_Pass] = []
        self._amounts: dict[tuple[int, int | None], Amount] = {}
        requested = request.output_tokens if has_limit else 0
        if requested is None:
            requested = _assumed_output_max(terms_of(request.model))
        requested = request.output_within(requested)
        self.longest = 0
        kinds = request.rate_kinds
        for attempt in (
            Attempt(request.model, output_floor=request.output_floor),
            *request.attempts,
        ):
            terms = terms_of(attempt.model)
            # Providers reject input beyond the context window free of charge.
            window = None if request.is_batch else terms.context_window
            input_count = min(input_tokens, window or input_tokens)
            output_floor, output_max = attempt.output_floor, attempt.output_tokens or requested
            # The total input selects the price of a model that charges more for long prompts.
            total = input_count
            if self._has_rounds:
                total, _, _ = self._count_rounds(input_count, output_max, None)
            input_cost = token_cost = fee = _FREE
            if terms.prices is not None:
                speed = {"speed": attempt.speed} if attempt.speed else {}
                for context in contexts:
                    read, written = terms.prices.rates_microusd(kinds, total, context | speed, at)
                    input_cost, token_cost = max(input_cost, read), max(token_cost, written)
                if search is not None:
                    fee = terms.prices.search_microusd(at, is_preview=search.is_preview)
            searched = input_cost / max(1, total) if self._has_rounds else _FREE
            prices = input_cost, token_cost, fee, searched
            self._passes.append(_Pass(terms, input_count, output_floor, output_max, *prices))
            self.longest = max(self.longest, output_max)
        self.shortest = min(self.longest, request.thinking_tokens + SHORTEST_TOKENS)

    def amount(self, output_tokens: int, searches: int | None = None) -> Amount:
        """Returns the worst-case cost of the call for an output token limit.

        `searches` is the number of searches seen, if it is known. `output_tokens` then
        covers all rounds of the call.
        """
        if (known := self._amounts.get((output_tokens, searches))) is not None:
            return known
        energy_uj, cost = 0, _FREE
        for entry in self._passes:
            output_count = (
                max(entry.output_floor, min(output_tokens, entry.output_max)) * self._choices
            )
            input_count, input_cost = entry.input_tokens, entry.input_microusd
            if self._has_rounds:
                written = min(output_tokens, entry.output_max)
                input_count, renewed, uses = self._count_rounds(input_count, written, searches)
                output_count += renewed * self._choices
                input_cost = input_count * entry.searched_token_microusd
                input_cost += uses * self._choices * entry.search_microusd
            energy_uj += entry.terms.energy_uj(input_count, output_count, self._choices)
            cost += input_cost + output_count * entry.token_microusd
        amount = self._amounts[output_tokens, searches] = Amount(energy_uj, ceil(cost))
        return amount

    def allowance(self, output_tokens: int) -> Amount:
        """Returns the cost of output that each completion may have beyond its limit."""
        entry, count = self._passes[0], output_tokens * self._choices
        return Amount(count * entry.terms.joules.token_uj, ceil(count * entry.token_microusd))

    def affordable(self, funds: Amount) -> int:
        """Returns the highest output token limit that `funds` cover, but at least `shortest`."""

        def exceeds(tokens: int) -> bool:
            return _exceeds(self.amount(tokens), funds)

        if not exceeds(self.longest):
            return self.longest
        return max(self.shortest, bisect_right(range(self.longest), False, key=exceeds) - 1)

    def with_searches(self, uses: int) -> CostBound:
        """Returns the bound with at most `uses` web searches, if their maximum can be lowered."""
        search = self._request.search
        if search is None or not search.is_adjustable:
            return self
        uses = max(uses, search.uses_min)
        if uses >= search.uses:
            return self
        request = msgspec.structs.replace(self._request, search=search._replace(uses=uses))
        return CostBound(request, *self._arguments, has_limit=self._has_limit)

    def with_affordable_searches(
        self, funds: Amount, ample_tokens: int = AMPLE_OUTPUT_TOKENS
    ) -> CostBound:
        """Returns the bound with the most web searches that leave ample output, or with one."""
        if self.searches_max is None:
            return self
        ample = min(self.longest, self._request.thinking_tokens + ample_tokens)

        def exceeds(uses: int) -> bool:
            return _exceeds(self.with_searches(uses).amount(ample), funds)

        covered = bisect_right(range(1, self.searches_max + 1), False, key=exceeds)
        return self.with_searches(max(1, covered))

    def with_lasting_searches(self, funds: Amount) -> CostBound:
        """Returns the bound with a maximum of searches that later calls can afford too.

        Their prompts are longer, and their funds lower. The program's own maximum is only lowered
        if `funds` do not even cover this call.
        """
        search = self._request.search
        if search is not None and search.is_stated and self.with_affordable_searches(funds) is self:
            return self
        share = Amount(funds.energy_uj // _LASTING_DIVISOR, funds.cost_microusd // _LASTING_DIVISOR)
        return self.with_affordable_searches(share, _LASTING_OUTPUT_TOKENS)

    def without_markers(self) -> CostBound:
        if not self.covers_markers:
            return self
        request = msgspec.structs.replace(self._request, gets_markers=False)
        return CostBound(request, *self._arguments, has_limit=self._has_limit)

    def with_affordable_markers(self, funds: Amount, ample_tokens: int) -> CostBound:
        """Returns the bound without added markers, if their writes need the reply's funds.

        A maximum that has to be lowered anyway may fall further, down to `ample_tokens`.
        """
        if not self.covers_markers or not _exceeds(self.amount(self.longest), funds):
            return self
        plain = self.without_markers()
        needed = plain.affordable(funds)
        if needed < self.longest:
            needed = min(needed, max(self.shortest, ample_tokens))
        return plain if _exceeds(self.with_searches(1).amount(needed), funds) else self

    def _count_rounds(
        self, prompt_tokens: int, output_tokens: int, seen: int | None
    ) -> tuple[int, int, int]:
        """Returns a searching call's input, its output beyond the limit, and its web searches."""
        request = self._request
        input_count, renewed, uses, loaded_tokens = prompt_tokens, 0, 0, 0
        if tools := request.tool_search:
            rounds = ROUNDS_MAX if seen is None else min(ROUNDS_MAX, seen)
            read, renewed = tools.added_tokens(
                rounds, prompt_tokens, output_tokens, request.thinking_tokens
            )
            input_count += read
            loaded_tokens = tools.loaded_tokens(rounds)
        if search := request.search:
            uses = search.uses
            if seen is not None:
                search = search._replace(renews_output=False)
                if uses > 1:  # A single one may be invisible.
                    uses = min(uses, seen)
            context_tokens = prompt_tokens + loaded_tokens
            input_count += search.input_tokens(uses, context_tokens, output_tokens) - context_tokens
            if search.renews_output:
                renewed += uses * output_tokens
        return input_count, renewed if seen is None else 0, uses


def _exceeds(needed: Amount, funds: Amount) -> bool:
    return needed.energy_uj > funds.energy_uj or needed.cost_microusd > funds.cost_microusd
