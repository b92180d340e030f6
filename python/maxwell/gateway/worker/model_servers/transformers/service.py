"""Dispatches the OpenAI requests that name a registered transformer."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import OPENAI
from maxwell.gateway.worker.calls.free_calls import forward_free
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.gateway.worker.model_servers.transformers import request_validation
from maxwell.gateway.worker.model_servers.transformers.call import TransformerCall
from maxwell.gateway.worker.model_servers.transformers.responses import model_object
from maxwell.gateway.worker.model_servers.transformers.worker_pool import WorkerPool
from maxwell.gateway.worker.parsing.json_values import as_object, as_objects, as_text, decode
from maxwell.gateway.worker.parsing.labels import body_labels
from maxwell.gateway.worker.parsing.large_requests import request_object
from maxwell.gateway.worker.parsing.offload import offload_if_large
from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates, metered_rates
from maxwell.gateway.worker.providers.upstream import Upstream
from maxwell.gateway.worker.serving.client_response import ClientResponse, json_response
from maxwell.gateway.worker.serving.http_helpers import conversation_name
from maxwell.gateway.worker.serving.job_limits import is_disconnected
from maxwell.gateway.worker.serving.routes import CHAT, EMBEDDINGS
from maxwell.records.model_bill import REGISTERED_PROVIDER

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import ServedTransformer, Setup
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.http_client.pool import UpstreamPool
    from maxwell.gateway.worker.loops.conversations import Conversations
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route

_MODELS_PATH: Final = re.compile(r"(?:/v1)?/models(?:/(?P<name>.+))?")
_LIST_BYTES_MAX: Final = 4 << 20
_LIST_TIMEOUT_S: Final = 5.0


class _RegisteredModels(Upstream):
    """Supplies the rates of registered models, which tariffs and published prices do not affect."""

    def listed(self, model: str) -> ModelRates:
        assert self.core_power_mw is not None
        return metered_rates(self.core_power_mw)

    def chat_keys(self, model: str) -> list[tuple[str, ...]]:
        return [()]


class TransformerService:
    """Serves a command's registered transformers at the gateway's OpenAI base URL.

    Args:
        openai: the provider that receives requests for other models, if one is configured.
    """

    def __init__(
        self,
        setup: Setup,
        budget_client: BudgetClient,
        upstream_pool: UpstreamPool,
        tariff: Tariff,
        openai: Upstream | None,
        conversations: Conversations,
    ) -> None:
        self._models = setup.transformers
        self._by_id = {m.digest: m for m in self._models} | {m.name: m for m in self._models}
        self._budget_client = budget_client
        self._openai = openai
        self._conversations = conversations
        provider = Provider("", {}, ready=True, core_power_mw=setup.core_power_mw)
        self._upstream = _RegisteredModels(
            REGISTERED_PROVIDER, provider, upstream_pool, tariff, setup.read_timeout_s
        )
        self._upstream.wait_max_s = setup.wait_max_s
        self._pool = WorkerPool()

    async def describe(self, request: Request, route: Route) -> ClientResponse | None:
        """Serves the model list or one registered model; returns None for any other request."""
        match = _MODELS_PATH.fullmatch(route.path)
        if route.provider != OPENAI or request.method != "GET" or match is None:
            return None
        if match["name"] is None:
            entries = [*map(model_object, self._models), *await self._list_hosted(request, route)]
            return json_response({"object": "list", "data": entries})
        model = self._find(match["name"])
        return None if model is None else json_response(model_object(model))

    async def call(
        self, request: Request, route: Route, name: str, data: bytes, purse: int
    ) -> ClientResponse | None:
        """Runs and bills a request; returns None if it is for another provider's model.

        `name` is the model that the request names, and `data` is its body.

        Raises:
            Refusal: the request is invalid, or the call fails.
        """
        if route.provider != OPENAI:
            return None
        if self._openai is None:
            _check_size(len(data))
        if not name:
            raise Refusal("request", "the request is not a JSON object that names a model")
        if (model := self._find(name)) is None:
            return None
        _check_size(len(data))
        if route.api is CHAT:
            parse = request_validation.parse_chat
        elif route.api is EMBEDDINGS:
            parse = request_validation.parse_embeddings
        else:
            text = f"registered models serve /chat/completions and /embeddings, not {route.path}"
            raise Refusal("request", text)
        validated = await offload_if_large(data, lambda: parse(request_object(data), model))
        labels = await offload_if_large(data, lambda: body_labels(request_object(data)))
        step = None
        if route.api is CHAT:
            step = await offload_if_large(
                data, lambda: latest_step(CHAT.operation, request_object(data))
            )
        async with self._pool.slot(is_proof=validated.job.proof is not None):
            if is_disconnected(request):
                return ClientResponse()
            call = TransformerCall(
                request,
                route,
                self._upstream,
                self._budget_client,
                model=model,
                validated=validated,
                pool=self._pool,
                labels=labels,
            )
            with self._conversations.follow(step, conversation_name(request)) as conversation:
                return await call.run(purse, conversation)

    def served_name(self, route: Route, name: str) -> str | None:
        """Returns the name of the registered model that a request selects, if any."""
        if route.provider != OPENAI:
            return None
        model = self._by_id.get(name)
        return None if model is None else model.name

    def close(self) -> None:
        self._pool.close()

    def _find(self, name: str) -> ServedTransformer | None:
        """Returns None for a model that the configured provider may know."""
        if name not in self._by_id and self._openai is None:
            names = ", ".join(repr(model.name) for model in self._models)
            raise Refusal("model", f"model {name[:200]!r} is not served; use one of: {names}")
        return self._by_id.get(name)

    async def _list_hosted(self, request: Request, route: Route) -> list[Json]:
        """Returns the provider's models, or none if it fails."""
        if self._openai is not None:
            with suppress(Refusal, TimeoutError):
                async with asyncio.timeout(_LIST_TIMEOUT_S):
                    body = (await forward_free(request, route, self._openai, b"")).body
                listed = (
                    as_object(decode(body)).get("data") if len(body) <= _LIST_BYTES_MAX else None
                )
                return [m for m in as_objects(listed) if as_text(m.get("id")) not in self._by_id]
        return []


def _check_size(size_bytes: int) -> None:
    if size_bytes > (limit := request_validation.REQUEST_BYTES_MAX):
        raise Refusal("size", f"requests to registered models are limited to {limit >> 20} MiB")
