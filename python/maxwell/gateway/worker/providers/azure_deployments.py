"""Finds the model behind an Azure OpenAI deployment.

An API key cannot read a deployment's settings, but responses name the model. The gateway therefore
makes one minimal, billed call before it reserves funds for a deployment that it cannot price.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from maxwell.gateway.shared.billing_ipc import TariffEntry
from maxwell.gateway.worker.calls.paid_call_lifecycle import PaidCall
from maxwell.gateway.worker.parsing.model_request import ModelRequest
from maxwell.gateway.worker.pricing.energy_estimates import EnergyRates
from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates
from maxwell.gateway.worker.pricing.prices import prices_from_tariff
from maxwell.gateway.worker.serving.routes import CHAT, EMBEDDINGS, MESSAGES, Route

if TYPE_CHECKING:
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.client_response import ClientResponse
    from maxwell.gateway.worker.serving.request_parser import Request

_INPUT_TOKENS: Final = 64
_OUTPUT_TOKENS: Final = 16
_HIGHEST_PRICES: Final = TariffEntry(
    input_microusd=75_000_000, output_microusd=150_000_000, source="upper bound"
)
"""The highest list prices of a chat model, GPT-4.5's."""
_PROBE_RATES: Final = ModelRates(
    prices_from_tariff("probe", _HIGHEST_PRICES, {}),
    EnergyRates(0, 100_000_000, "tariff", _HIGHEST_PRICES.source, 4_000_000),
)


async def identify_deployment(
    request: Request,
    route: Route,
    name: str,
    upstream: Upstream,
    budget_client: BudgetClient,
    purse: int,
) -> ClientResponse | None:
    """Identifies the model behind an Azure deployment with no known price.

    Sends one minimal, billed request.

    Returns the provider's error response if it should be passed to the client, otherwise None.
    """
    async with upstream.lock(f"deployment {name}"):
        facts = upstream.facts(name)
        if facts.is_probed or upstream.terms(name).prices is not None:
            return None
        body: Json = {"model": name, "input": "."}
        messages = [{"role": "user", "content": "."}]
        if route.api is MESSAGES:
            body = {"model": name, "messages": messages, "max_tokens": _OUTPUT_TOKENS}
        elif route.api is not EMBEDDINGS:
            # On Azure, the Responses API reports the deployment's name instead of the model's.
            prefix = route.prefix
            if prefix == "/openai":
                prefix += f"/deployments/{quote(name, safe='').lstrip('.')}"
            route = route._replace(api=CHAT, path=f"{prefix}/chat/completions")
            body = {"model": name, "messages": messages}
        parsed = ModelRequest(
            body=body, model=name, input_tokens=_INPUT_TOKENS, output_tokens=_OUTPUT_TOKENS
        )
        response = await PaidCall(
            request, route, parsed, upstream, budget_client, probe_terms=_PROBE_RATES
        ).run(purse)
        if response.status > 400:
            return response
        # Nothing was sent if the client had already disconnected.
        facts.is_probed = request.transport is not None
        return None
