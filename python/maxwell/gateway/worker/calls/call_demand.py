"""Estimates what a call will use of its provider's limits, from its conversation's last call."""

from __future__ import annotations

import time
from copy import deepcopy
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import ANTHROPIC, AZURE, BEDROCK, GEMINI
from maxwell.gateway.shared.rate_limit_ipc import INPUT_TOKENS, Demand
from maxwell.gateway.worker.caching.marker_policy import CACHE_S
from maxwell.gateway.worker.calls.request_changes import FLEX_TIER
from maxwell.gateway.worker.parsing.model_request import HIDDEN_TOKENS, UNBOUNDED_TOKENS
from maxwell.gateway.worker.providers.upstream import Prompt

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.rate_limit_ipc import Counting
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.protocols.base import Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

_RATIONED_TOKENS_MIN: Final = 16_384
"""The lowest output maximum of a trial that shares a rate limit."""
_COUNTING: Final[dict[str, Counting]] = {
    ANTHROPIC: "usage",
    AZURE: "sum",
    BEDROCK: "sum",
    GEMINI: "input",
    "cerebras": "sum",
    "mistral": "usage",
}
_LONG_CACHE_S: Final = 3_600
_CACHED_TOKENS_MIN: Final = 1_024
"""Hosted providers do not cache shorter prompts."""
_FILE_BYTES: Final = 40_000
"""The text that a file of unknown size is taken to hold."""
_PROMPTS_MAX: Final = 256
_REFUSALS_MAX: Final = 3
_REPLY_DECAY: Final = 0.9


class DemandEstimate:
    """Predicts one call's tokens, and how many of them the provider still has in its prompt cache.

    `_prompt` describes the conversation's previous call. Its tokens are known, so only the bytes
    added since are converted, at the model's last ratio. `on_usage` stores both for the next call.

    Args:
        conversation: the number of its conversation, or 0.
        scope: what else selects the provider's limit, such as a region.
    """

    def __init__(
        self, parsed: ModelRequest, upstream: Upstream, conversation: int, scope: str = ""
    ) -> None:
        self._parsed, self._upstream, self._conversation = parsed, upstream, conversation
        self._facts = upstream.facts(parsed.model)
        # The bound has a token for each byte of text, and `UNBOUNDED_TOKENS` for each file.
        files, size_bytes = divmod(max(0, parsed.input_tokens - HIDDEN_TOKENS), UNBOUNDED_TOKENS)
        self._size_bytes = size_bytes + files * _FILE_BYTES
        self._scope = scope
        prompt = upstream.prompts.get(conversation)
        self._prompt = prompt if prompt is not None and prompt.model == parsed.model else None
        self._sent_s = 0.0
        self.token_refusals = 0  # How often a limit on tokens has refused the call.
        self.may_ration = True
        """Whether the call may go out as a trial to share a rate limit."""
        self._is_caching_asked = parsed.gets_markers or "cache_write_mtok" in parsed.input_kinds
        self._was_warm = self._cache_life_ms() > 0  # Its history was cached when it arrived.

    def demand(self, *, may_wait: bool, retries: int, retry_after_ms: int) -> Demand:
        parsed, upstream, prompt = self._parsed, self._upstream, self._prompt
        input_tokens, life_ms = self._input_tokens(), self._cache_life_ms()
        cached_tokens = min(prompt.tokens, input_tokens) if prompt and life_ms else 0
        terms = upstream.terms(parsed.model)
        is_claude = upstream.name in {ANTHROPIC, BEDROCK}
        return Demand(
            upstream.limit_key(parsed.model) + self._scope,
            input_tokens,
            output_max=self._output_max(),
            counting=self.counting,
            counts_cached=not is_claude or "3-5-haiku" in parsed.model,
            cached_tokens=cached_tokens,
            cache_life_ms=life_ms,
            input_uj=terms.energy_uj(input_tokens, 0, parsed.choices, cached_tokens),
            output_uj=terms.joules.token_uj * parsed.choices,
            stated=upstream.listed(parsed.model).limits,
            server_slots=upstream.slots or 0,
            may_wait=may_wait,
            retries=retries,
            retry_after_ms=retry_after_ms,
            size_bytes=self._size_bytes,
        )

    @property
    def counting(self) -> Counting:
        upstream = self._upstream
        return "sum" if upstream.has_deployments else _COUNTING.get(upstream.name, "larger")

    def rationed_max(self) -> int:
        """Returns the highest output maximum to add while calls wait for a limit that counts it."""
        usual = self._facts.usual_output(self._parsed.thinking_tokens)
        # If a limit counts the larger of the input and the maximum, this much adds nothing.
        free = self._input_tokens() if self.counting == "larger" else 0
        return max(_RATIONED_TOKENS_MIN, usual, free)

    def on_sent(self) -> None:
        self._sent_s = time.monotonic()

    def on_accepted(self) -> None:
        facts = self._facts
        facts.reply_s = max(time.monotonic() - self._sent_s, facts.reply_s * _REPLY_DECAY)

    def counted_input(self) -> int:
        """Estimates the input that the provider has counted against its limits.

        Each refusal for tokens raises the estimate, so that a request that never fits ends.
        """
        demand = self.demand(may_wait=False, retries=0, retry_after_ms=0)
        tokens = demand.units(demand.input_tokens, demand.cached_tokens, 0)[INPUT_TOKENS]
        return tokens + tokens * min(_REFUSALS_MAX, self.token_refusals) // _REFUSALS_MAX

    def on_usage(
        self, usage: Usage, record: CallRecord, price: Callable[[Usage], CallRecord]
    ) -> tuple[int, int]:
        """Remembers a call's input. Returns the tokens and micro-dollars that its wait has cost."""
        prompt, facts, prompts = self._prompt, self._facts, self._upstream.prompts
        if record.input_tokens >= _CACHED_TOKENS_MIN and not self._parsed.references:
            facts.bytes_per_kilotoken = max(1, 1_000 * self._size_bytes // record.input_tokens)
        if self._conversation:
            prompts.pop(self._conversation, None)
            prompts[self._conversation] = Prompt(
                self._parsed.model,
                self._size_bytes,
                record.input_tokens,
                self._sent_s,
                is_flex=usage.context.get("service_tier") == FLEX_TIER,
            )
            if len(prompts) > _PROMPTS_MAX:
                del prompts[next(iter(prompts))]
        facts.is_caching |= record.cached_tokens > 0
        if prompt is None or not (self._was_warm and record.delay_ns and len(usage.passes) == 1):
            return 0, 0
        # Input that missed the cache is blamed on the wait if the cache has expired or was evicted.
        lost = min(prompt.tokens, record.input_tokens) - record.cached_tokens
        has_expired = self._sent_s >= prompt.sent_s + self._cache_s
        is_evicted = self._upstream.slots and facts.is_caching
        if 2 * lost < prompt.tokens or not (has_expired or is_evicted):
            return 0, 0
        cached_microusd = price(as_cached(usage, lost)).used.cost_microusd
        return lost, max(0, record.used.cost_microusd - cached_microusd)

    def _output_max(self) -> int:
        """Guesses the maximum that will be sent, which depends on the funds that the call gets."""
        stated, sent_max = self._parsed.output_tokens, self._facts.sent_max
        if stated or not sent_max:
            return min(stated or 0, sent_max or stated or 0)
        return min(sent_max, self.rationed_max()) if self.may_ration else sent_max

    def _input_tokens(self) -> int:
        prompt, size_bytes, known = self._prompt, self._size_bytes, 0
        if prompt is not None and self._parsed.references:
            known = prompt.tokens  # The provider stores the history.
        elif prompt is not None and size_bytes >= prompt.size_bytes:
            known, size_bytes = prompt.tokens, size_bytes - prompt.size_bytes
        return known + 1_000 * size_bytes // self._facts.bytes_per_kilotoken

    @property
    def _cache_s(self) -> int:
        return _LONG_CACHE_S if "cache_write_1h_mtok" in self._parsed.input_kinds else CACHE_S

    def _cache_life_ms(self) -> int:
        """Returns how much longer the provider caches the conversation; 0 if it does not."""
        prompt, upstream = self._prompt, self._upstream
        if prompt is None or (prompt.tokens < _CACHED_TOKENS_MIN and not upstream.slots):
            return 0
        is_opt_in = upstream.name in {ANTHROPIC, BEDROCK} and not upstream.slots
        if is_opt_in and not (self._is_caching_asked or self._facts.is_caching):
            return 0
        return max(0, int((prompt.sent_s + self._cache_s - time.monotonic()) * 1_000))


def as_cached(usage: Usage, tokens: int) -> Usage:
    """Returns the usage that a call would have had with `tokens` more read from the cache."""
    usage = deepcopy(usage)
    counts = usage.passes[0][1]
    counts["cache_read_tokens"] = counts.get("cache_read_tokens", 0) + tokens
    for name in counts:
        if name.startswith("cache_write"):
            counts[name] = max(0, counts[name] - tokens)
    return usage
