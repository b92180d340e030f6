"""Decides whether a budget's limits allow the features that a request has the provider run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import ANTHROPIC, GEMINI, OPENAI

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Account
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

_SEARCH_PROVIDERS: Final = (OPENAI, ANTHROPIC, GEMINI)
"""Others accept the same requests, but have their own fees and may ignore the maximum."""
_ALLOWANCE_TOKENS: Final = 128_000
"""The output to reserve for work that has no maximum: about the longest reply of any model."""


def admit_features(
    request: ModelRequest, provider: str, account: Account, *, caps_energy: bool
) -> None:
    """Checks that a request has a cost bound, if a limit needs one.

    Every job has an energy budget, so that alone rules nothing out: its calls are charged what is
    known. A dollar limit, `energy_max`, a grant and a sub-budget must hold.

    A model that cannot be bounded is still served. Its calls ask for an allowance as well, so few
    of them fit under a limit at once, and near the limit only one.

    Args:
        caps_energy: whether `energy_max` or a grant limits the job's calls.

    Raises:
        Refusal: a feature has no cost bound, and could break a limit.
    """
    needs_energy, needs_price = account.requires
    is_capped = needs_energy and (caps_energy or account.purse != 0)
    if not (needs_price or is_capped):
        if request.search is not None:
            request.search = request.search._replace(is_adjustable=False)
    elif request.unbounded:
        raise unbounded_error(request.unbounded)
    elif request.search is not None and provider not in _SEARCH_PROVIDERS:
        raise unbounded_error(f"web search at {provider}")
    elif request.uncapped:
        request.allowance_tokens = _ALLOWANCE_TOKENS


def unbounded_error(feature: str) -> Refusal:
    """Builds the error for a provider-hosted feature whose cost cannot be bounded."""
    return Refusal(
        "request",
        f"{feature} is not served under a limit: it runs at the provider and its cost has no "
        "upper bound; use a tool that the program runs itself",
    )
