"""Decides which providers' streams to cancel with the client's, and estimates their output."""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.gateway.environment import CANCEL_VARIABLE
from maxwell.gateway.providers import PROVIDERS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.billing_ipc import Provider

HIDDEN_TOKENS_PER_S: Final = 250
"""Allowance for reasoning that the provider bills but does not stream."""
_NOTICE_S: Final = 1
"""Time that a provider may take to notice the closed connection."""
_BYTES_PER_TOKEN: Final = 4
_STOPS_BILLING: Final = re.compile(
    r"https://(?:(?:[\w-]+\.)?api\.openai\.com|[\w-]+\.openai\.azure\.com"
    r"|api\.(?:anthropic\.com|deepseek\.com|together\.xyz|x\.ai))(?:/|$)"
)
"""Hosts that stop generating when the connection closes, as listed in OpenRouter's manual."""
_TEXT: Final = re.compile(
    rb'"(?:content|text|delta|arguments|partial_json|thinking|reasoning|reasoning_content|refusal'
    rb'|response)": ?"((?>[^"\\]++|\\.)*+)"'
)
_REPEATS_TEXT: Final = re.compile(rb'"type": ?"response\.[\w.]+\.done"')


def cancelling_providers(
    environ: Mapping[str, str], providers: Mapping[str, Provider]
) -> frozenset[str]:
    """Returns the providers that stop billing a stream when its connection closes.

    Raises:
        ConfigError: MX1050 if the setting names an unknown provider.
    """
    named = set(environ.get(CANCEL_VARIABLE, "").lower().replace(",", " ").split())
    if unknown := named - PROVIDERS.keys():
        raise ConfigError(
            f"{CANCEL_VARIABLE} names an unknown provider: {min(unknown)[:80]!r}",
            code="MX1050",
            hint=f"use one of: {', '.join(PROVIDERS)}",
        )
    return frozenset(
        name
        for name, provider in providers.items()
        if provider.ready
        if (name in named and provider.address != PROVIDERS[name].address)
        or _STOPS_BILLING.match(provider.address)
    )


class OutputEstimate:
    """Estimates the output tokens of a stream that may end before it reports usage."""

    def __init__(self) -> None:
        self._sent_at = time.monotonic()
        self._text_bytes = 0

    def add(self, event: bytes) -> None:
        """Counts the generated text in a stream event."""
        if not _REPEATS_TEXT.search(event, 0, 256):
            self._text_bytes += sum(map(len, _TEXT.findall(event)))

    def tokens(self) -> int:
        """Returns the text seen plus the reasoning allowance, and at least one token per byte."""
        hidden = int(HIDDEN_TOKENS_PER_S * (time.monotonic() - self._sent_at + _NOTICE_S))
        return max(self._text_bytes, self._text_bytes // _BYTES_PER_TOKEN + hidden)
