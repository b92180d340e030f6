"""Bounds the searches that a provider runs for a call, and the input that their results add."""

from __future__ import annotations

from typing import Final, NamedTuple

USES_DEFAULT: Final = 10
"""The maximum for a request that states none, if a limit needs one."""
RESULT_TOKENS: Final = 32_000
"""Token allowance for the results of one search. Providers state no maximum."""
USES_USUAL: Final = 3
"""The searches that most replies stay within."""
AMPLE_OUTPUT_TOKENS: Final = 16_384
"""A call that is short of funds keeps this output, and its thinking budget, before its searches."""


class WebSearch(NamedTuple):
    """A request's use of the provider's web search.

    Attributes:
        uses: the most searches that the request allows.
        is_adjustable: whether the gateway may send a maximum, and lower it.
        is_preview: whether OpenAI's higher fee for its preview search applies.
        bills_results: whether the model's reading of the results is billed as input.
        renews_output: whether the output limit starts again after each search.
        is_in_prompt: whether the maximum is part of the prompt, so that a conversation loses its
            cache, and may lose its thinking, if it changes.
        is_stated: whether the request states a maximum in its prompt.
        must_last: whether the conversation will have to keep the maximum that this call sends.
        is_kept: whether `uses` is the maximum of the conversation's earlier calls.
        uses_min: the lowest maximum that the gateway may send.
    """

    uses: int
    is_adjustable: bool = False
    is_preview: bool = False
    bills_results: bool = True
    renews_output: bool = False
    is_in_prompt: bool = False
    is_stated: bool = False
    must_last: bool = False
    is_kept: bool = False
    uses_min: int = 1

    def input_tokens(self, uses: int, prompt_tokens: int, output_tokens: int) -> int:
        """Bounds a call's total input. After each search, the model reads everything again."""
        if not self.bills_results:
            return prompt_tokens
        readings = uses * (uses + 1) // 2  # After the nth search, it reads n sets of results.
        own_tokens = output_tokens * (readings if self.renews_output else uses)
        return (uses + 1) * prompt_tokens + own_tokens + readings * RESULT_TOKENS
