"""Decides which providers' streams to cancel with the client's."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import CANCEL_VARIABLE
from maxwell.gateway.shared.providers import PROVIDERS, listed_names, provider_spec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.shared.billing_ipc import Provider

_STOPS_BILLING: Final = re.compile(
    r"https://(?:(?:[\w-]+\.)?api\.openai\.com|[\w-]+\.openai\.azure\.com"
    r"|api\.(?:anthropic\.com|deepseek\.com|together\.xyz|x\.ai))(?:/|$)"
)
"""Hosts that stop generating when the connection closes, as listed in OpenRouter's manual."""


def cancelling_providers(
    environ: Mapping[str, str], providers: Mapping[str, Provider]
) -> frozenset[str]:
    """Returns the providers that stop billing a stream when its connection closes.

    Raises:
        ConfigError: MX1050 if the setting names an unknown provider.
    """
    named = listed_names(environ, CANCEL_VARIABLE)
    known = dict.fromkeys([*PROVIDERS, *providers])
    if unknown := named - known.keys():
        raise ConfigError(
            f"{CANCEL_VARIABLE} names an unknown provider: {min(unknown)[:80]!r}",
            code="MX1050",
            hint=f"use one of: {', '.join(known)}",
        )
    return frozenset(
        name
        for name, provider in providers.items()
        if provider.ready
        if (name in named and provider.address != provider_spec(name).address)
        or _STOPS_BILLING.match(provider.address)
    )
