"""Upper bounds on a model's context, and on a reply whose request states no maximum.

A request goes out unchanged if its bound is reserved, so too low a bound breaks a limit. Each
figure is at least the highest in LiteLLM 1.115.1 and models.dev (commit f3fc69229) for the model's
maker and the built-in providers. A provider need not accept it as a request's maximum.

Patterns are searched for in `SELLER:MODEL`, in lower case, and must not match future versions.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import OPENROUTER, provider_spec

if TYPE_CHECKING:
    from maxwell.gateway.worker.pricing.prices import Prices

_K: Final = 1_024
_M: Final = _K * _K
_VERSION_END: Final = r"(?!\d|[.p]\d|-\d(?:-|$))"
"""Rules out a minor version, which hosts spell as in `3.1`, `3p1` or `3-1`."""

_OUTPUT_BOUNDS: Final = (
    (r"claude-3[-.]7", 128 * _K),  # With the beta header for long output.
    (r"claude-(?:instant|v?[12]\b|3\b)", 8 * _K),
    (r"claude-opus-4(?:[-.][01])?(?:-2025|$)", 32 * _K),
    (r"claude-sonnet-4(?:-0)?(?:-2025|$)", 64 * _K),
    (r"gemini-(?:1\.[05]|2\.0)-(?!.*(?:thinking|image))", 8 * _K),
    (r"ft:gpt-(?:3\.5|4o)", 16 * _K),
    (r"nova-(?:micro|lite|pro)-v1|titan-text-(?:lite|express)-v1", 10 * _K),
    (r"nova-premier-v1", 32 * _K),
    (r"^groq:.*llama-?[234]", 128 * _K),
    # The listed contexts of these two are an older model's.
    (r"deepseek-reasoner", 384 * _K),
    (r"^(?:azure|deepseek):deepseek-(?:r1|v3)", 160 * _K),
    (r"^(?:zai|zhipuai):glm-(?:4(?:\.[5-7])?|5(?:\.1)?)" + _VERSION_END, 128 * _K),
)
"""Bounds that replace the context in the price list."""

_CONTEXT_BOUNDS: Final = (
    (r"deepseek[-.](?:r1|v3)|/deepseek-chat|deepseek-chat-v3", 160 * _K),
    (r"deepseek-v4(?:[-.p]1)?" + _VERSION_END, _M),
    (r"gemma-?[23]|gpt-oss-(?:safeguard-)?1?20b|llama-?v?[23]", 128 * _K),
    (r"gemma-4" + _VERSION_END, 256 * _K),
    (r"glm-(?:4(?:[.p][5-7])?|5(?:[.p]1)?)" + _VERSION_END, 200 * _K),
    (r"glm-5[-.p][23]" + _VERSION_END, _M),
    (r"kimi-k2(?:[.p][5-7])?" + _VERSION_END, 256 * _K),
    (r"llama-?4-maverick", _M),
    (r"llama-?4-scout", 10 * _M),
    (r"minimax-m2(?:[.p][157])?" + _VERSION_END, _M),
    (r"mistral-(?:7b|nemo|saba|tiny|large-24)|mixtral-8x|pixtral-(?:12b|large)", 128 * _K),
    (r"(?:mistral|magistral|devstral)-(?:small|medium)(?:$|-latest|-2[3-6]|-3)", 256 * _K),
    (r"ministral-(?:3|8|14)b(?:$|-latest|-2[45])", 256 * _K),
    (r"qwen-?(?:2\.5|3(?:[.p][5-8])?)" + _VERSION_END, _M),  # Hosts can extend their context.
    (r"sonar(?:-reasoning)?$", 128 * _K),
)
"""The largest context of each family at any host, for hosts whose own is not listed."""

_SEVERAL_CONTEXTS: Final = re.compile(r"deep-research|multi-agent|compound")
"""Matches agents, which can fill their context more than once in a call."""


def find_reply_bound(
    model: str, provider: str, prices: Prices, output_max: int | None
) -> int | None:
    """Returns the most tokens in a reply of a published model, or None if no bound is known.

    `output_max` is the maximum of the model's family at its maker.
    """
    name = f"{prices.seller}:{model}".lower()
    if _SEVERAL_CONTEXTS.search(name):
        return output_max
    if bound := _look_up(_OUTPUT_BOUNDS, name):
        return bound
    listed = _unrounded(prices.context_window or 0)
    if family := _family_context(name, provider, prices):
        return max(family, listed)
    return output_max or listed or None


def find_context(model: str, provider: str, prices: Prices) -> int | None:
    """Returns the listed context, raised where it is known to be too small; None if unlisted."""
    if not prices.context_window:
        return None
    name = f"{prices.seller}:{model}".lower()
    known = _look_up(_OUTPUT_BOUNDS, name), _family_context(name, provider, prices)
    return max(filter(None, (prices.context_window, *known)))


def _family_context(name: str, provider: str, prices: Prices) -> int | None:
    """Returns the family's largest context, unless the price list has this host's own."""
    is_seller = prices.seller == (provider_spec(provider).price_id or provider)
    if prices.context_window and is_seller and provider != OPENROUTER:
        return None
    return _look_up(_CONTEXT_BOUNDS, name)


@lru_cache(256)
def _look_up(table: tuple[tuple[str, int], ...], name: str) -> int | None:
    return next((tokens for pattern, tokens in table if re.search(pattern, name)), None)


def _unrounded(tokens: int) -> int:
    """Returns the most that a listed size may mean: "128K" is often listed as 128,000."""
    for decimal, binary in ((1_000_000, _M), (1_000, _K)):
        if tokens % decimal == 0:
            return tokens // decimal * binary
    return tokens
