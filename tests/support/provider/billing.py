"""The provider's price list and invoice, in exact arithmetic."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from fractions import Fraction
from math import ceil


@dataclass(frozen=True)
class Model:
    output_max: int
    tiers: dict[str, str]
    """USD per million input, cached and output tokens, by service tier."""


MODELS = {
    "gpt-3.5-turbo-instruct": Model(4_096, {"default": "1.5 1.5 2"}),
    "gpt-4o": Model(16_384, {"default": "2.5 1.25 10", "priority": "4.25 2.125 17"}),
    "gpt-4o-mini": Model(16_384, {"default": "0.15 0.075 0.6", "priority": "0.25 0.125 1"}),
    "gpt-4.1": Model(32_768, {"default": "2 0.5 8", "priority": "3.5 0.875 14"}),
    "gpt-4.1-mini": Model(32_768, {"default": "0.4 0.1 1.6", "priority": "0.7 0.175 2.8"}),
    "gpt-5": Model(
        128_000, {"default": "1.25 0.125 10", "flex": "0.625 0.0625 5", "priority": "2.5 0.25 20"}
    ),
    "gpt-5.4": Model(128_000, {"default": "2.5 0.25 15"}),
    "gpt-5.4-mini": Model(128_000, {"default": "0.75 0.075 4.5"}),
    "gpt-6-astra": Model(128_000, {"default": "10 1 50", "ultrafast": "60 6 300"}),
    "grok-4.3": Model(128_000, {"default": "1.25 0.2 2.5"}),
    "o3": Model(100_000, {"default": "2 0.5 8"}),
    "text-embedding-3-small": Model(0, {"default": "0.02 0 0"}),
    "text-embedding-3-large": Model(0, {"default": "0.13 0 0"}),
    "claude-haiku-4-5": Model(64_000, {"default": "1 0.1 5"}),
    "claude-sonnet-4-5": Model(64_000, {"default": "3 0.3 15"}),
    "claude-sonnet-4-6": Model(128_000, {"default": "3 0.3 15"}),
    "claude-opus-4-6": Model(128_000, {"default": "5 0.5 25"}),
    "claude-opus-5-5": Model(128_000, {"default": "4 0.2 20", "fast": "8 0.4 40"}),
    "gemini-2.5-flash": Model(65_536, {"default": "0.3 0.03 2.5", "flex": "0.15 0.03 1.25"}),
    "gemini-3-flash-preview": Model(65_536, {"default": "0.5 0.05 3"}),
    "gpt-4o-search-preview": Model(16_384, {"default": "2.5 2.5 10"}),
    "gpt-image-1": Model(0, {"default": "5 1.25 40"}),
    "gpt-image-1.5": Model(0, {"default": "5 1.25 32"}),
    "gpt-4o-mini-tts": Model(0, {"default": "0.6 0.6 12"}),
    "tts-1": Model(0, {"default": "15 15 0"}),  # A character counts as a token.
    "whisper-1": Model(0, {"default": "100 100 0"}),  # So does a second.
    "gpt-4o-transcribe": Model(0, {"default": "6 6 10"}),
    "llama3.2": Model(131_072, {"default": "0 0 0"}),
}
CACHE_WRITE_5M_FACTOR = Fraction(5, 4)
CACHE_WRITE_1H_FACTOR = 2


def canonical_name(model: str) -> str:
    """Strips a vendor prefix, a snapshot date and Ollama's default tag."""
    return re.sub(r"^.*/|-\d{4}-?\d\d-?\d\d$|:latest$", "", model)


@dataclass(frozen=True)
class Usage:
    """The tokens of one sampling pass. The four kinds of input do not overlap."""

    model: str
    input_tokens: int
    output_tokens: int = 0
    cached_tokens: int = 0
    cache_write_5m_tokens: int = 0
    cache_write_1h_tokens: int = 0
    tier: str = "default"
    fees_microusd: int = 0

    @property
    def prompt_tokens(self) -> int:
        written = self.cache_write_5m_tokens + self.cache_write_1h_tokens
        return self.input_tokens + self.cached_tokens + written

    @property
    def total_tokens(self) -> int:
        return self.prompt_tokens + self.output_tokens

    @property
    def exact_microusd(self) -> Fraction:
        prices = MODELS[canonical_name(self.model)].tiers[self.tier]
        input_price, cached_price, output_price = map(Fraction, prices.split())
        return (
            self.input_tokens * input_price
            + self.cached_tokens * cached_price
            + self.cache_write_5m_tokens * input_price * CACHE_WRITE_5M_FACTOR
            + self.cache_write_1h_tokens * input_price * CACHE_WRITE_1H_FACTOR
            + self.output_tokens * output_price
            + self.fees_microusd
        )


@dataclass(frozen=True)
class InvoiceLine:
    """One billed call. Compaction and fallbacks take more than one pass."""

    path: str
    passes: tuple[Usage, ...]
    usage_reported: bool
    truncated: bool

    @property
    def cost_microusd(self) -> int:
        return ceil(sum(usage.exact_microusd for usage in self.passes))

    @property
    def input_tokens(self) -> int:
        return sum(usage.prompt_tokens for usage in self.passes)

    @property
    def output_tokens(self) -> int:
        return sum(usage.output_tokens for usage in self.passes)


@dataclass
class Invoice:
    lines: list[InvoiceLine] = field(default_factory=list)
    unanswered: int = 0
    """Calls whose connection was closed without an answer, and so without a line."""

    @property
    def total_microusd(self) -> int:
        return sum(line.cost_microusd for line in self.lines)

    @property
    def reported_microusd(self) -> int:
        """The cost of the calls whose reply included usage."""
        return sum(line.cost_microusd for line in self.lines if line.usage_reported)
