"""The gateway's HTTP server: authenticates requests and dispatches them."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final

import aiohttp
from aiohttp import web

from maxwell.gateway.azure_deployments import identify_deployment
from maxwell.gateway.budget_client import BudgetClient
from maxwell.gateway.environment import KEY_PREFIX
from maxwell.gateway.error_responses import Refusal
from maxwell.gateway.free_calls import forward_free
from maxwell.gateway.http_helpers import KEY_HEADERS, read_request, refusal_response
from maxwell.gateway.json_values import Json, as_object, as_text, decode
from maxwell.gateway.model_rate_lookup import Tariff
from maxwell.gateway.model_request import parse_request
from maxwell.gateway.model_servers.metered_call import ModelServerCall
from maxwell.gateway.paid_call_lifecycle import Call
from maxwell.gateway.providers import OPENAI, PROVIDERS
from maxwell.gateway.published_rates import NAME_LENGTH_MAX, load
from maxwell.gateway.routes import SERVED, Route, find_route
from maxwell.gateway.sub_budgets import PATH, Account, SubBudgets
from maxwell.gateway.upstream import Upstream
from maxwell.records.model_bill import REGISTERED_PROVIDER, CallRecord
from maxwell.util.tls_context import verifying_context

if TYPE_CHECKING:
    import socket

    from maxwell.gateway.billing_ipc import Setup
    from maxwell.gateway.model_servers.transformers.service import TransformerService

_REASON_LENGTH_MAX: Final = 500
_CONNECT_TIMEOUT_S: Final = 30.0
_KEEPALIVE_S: Final = 4.0
"""Idle timeout for upstream connections. Many servers close them after 5 s, and a call that races
with the close has unknown usage.
"""
_SHUTDOWN_TIMEOUT_S: Final = 0.5


class Server:
    """Handles the model API requests of one run's clients."""

    def __init__(
        self, setup: Setup, budget_client: BudgetClient, session: aiohttp.ClientSession
    ) -> None:
        self._budget_client = budget_client
        self._is_confined = setup.is_confined
        self._sub_budgets = SubBudgets(setup, budget_client)
        self._tariff = Tariff(setup.own, setup.tariff_file)
        self._upstreams = {
            name: Upstream(name, provider, session, self._tariff)
            for name, provider in setup.providers.items()
            if provider.ready
        }
        self._transformers: TransformerService | None = None
        if setup.transformers:
            from maxwell.gateway.model_servers.transformers import service

            self._transformers = service.TransformerService(
                setup, budget_client, session, self._tariff, self._upstreams.get(OPENAI)
            )
        self._tasks: set[asyncio.Task[object]] = set()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Routes an HTTP request and converts rejections to provider-style error responses."""
        task = asyncio.current_task()
        assert task is not None
        route = find_route(request.method, request.path, is_confined=self._is_confined)
        self._tasks.add(task)
        try:
            return await self._dispatch(request, route)
        except Refusal as refusal:
            return refusal_response(refusal, route.protocol)
        finally:
            self._tasks.discard(task)

    async def close(self) -> None:
        """Cancels in-flight requests and waits for their reservations to settle."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._transformers is not None:
            self._transformers.close()

    async def _dispatch(self, request: web.BaseRequest, route: Route) -> web.StreamResponse:
        key = _gateway_key(request) or route.key
        account = self._sub_budgets.find(key)
        if account is None:
            raise Refusal(
                "key",
                "invalid API key for this run's Maxwell gateway; use the key from the "
                "program's environment, such as OPENAI_API_KEY",
            )
        if request.path == PATH and request.method == "POST":
            return web.json_response(
                await self._sub_budgets.split(key, await read_request(request))
            )
        if request.path == PATH and request.method == "DELETE":
            self._sub_budgets.join(key)
            return web.Response(status=204)
        if self._transformers is not None:
            response = await self._transformers.describe(request, route)
            if response is not None:
                return response
        if route.is_free:
            return await forward_free(request, route._replace(key=key), self._upstream(route))
        body: Json = {}
        try:
            data = await read_request(request)
            body = as_object(decode(data))
            return await self._call(request, route, data, body, account)
        except Refusal as refusal:
            # Budget denials and provider failures are already recorded.
            if not (refusal.is_recorded or refusal.kind == "purse" or refusal.may_retry):
                self._record_rejection(route, body, refusal)
            raise

    async def _call(
        self, request: web.BaseRequest, route: Route, data: bytes, body: Json, account: Account
    ) -> web.StreamResponse:
        if route.api is None and self._registered_model(route, body) is None:
            endpoint = f"{request.method} {route.path[:200]}"
            raise Refusal("unknown", f"{endpoint} is not served by Maxwell's gateway: {SERVED}")
        if self._transformers is not None:
            response = await self._transformers.call(request, route, body, len(data), account.purse)
            if response is not None:
                return response
        assert route.api is not None, "BUG: a registered model's request was not handled"
        upstream = self._upstream(route)
        parsed = parse_request(route.api, data, route.model, body)
        if upstream.has_deployments and any(account.requires):
            error = await identify_deployment(
                request, route, parsed.model, upstream, self._budget_client, account.purse
            )
            if error is not None:
                return error
        for model in parsed.models:
            terms, writes = upstream.terms(model), not parsed.is_batch
            self._tariff.check(
                terms,
                model,
                upstream.name,
                account.requires,
                writes=writes,
                address=upstream.address,
            )
        call_type = Call if upstream.core_power_mw is None else ModelServerCall
        # A stored conversation must not grow between a call's reservation and its response.
        async with upstream.lock(parsed.conversation) if parsed.conversation else nullcontext():
            return await call_type(request, route, parsed, upstream, self._budget_client).run(
                account.purse
            )

    def _upstream(self, route: Route) -> Upstream:
        if route.provider not in self._upstreams:
            spec = PROVIDERS[route.provider]
            variable = spec.keys[0] if spec.address else next(iter(spec.addresses))
            raise Refusal(
                "key", f"Maxwell was started without {variable}: set it before `maxwell run`"
            )
        return self._upstreams[route.provider]

    def _registered_model(self, route: Route, body: Json) -> str | None:
        return None if self._transformers is None else self._transformers.served_name(route, body)

    def _record_rejection(self, route: Route, body: Json, refusal: Refusal) -> None:
        """Records on the bill a request that was rejected before funds were reserved."""
        model = route.model or as_text(body.get("model")) or route.path
        provider = route.provider or "unknown"
        if (registered := self._registered_model(route, body)) is not None:
            provider, model = REGISTERED_PROVIDER, registered
        self._budget_client.refused(
            CallRecord(
                provider=provider,
                model=_printable(model[:NAME_LENGTH_MAX]),
                refused=True,
                reason=_printable(refusal.message[:_REASON_LENGTH_MAX]),
            )
        )


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text)


def _gateway_key(request: web.BaseRequest) -> str:
    """Extracts the gateway key from a request's authentication headers or query string."""
    values = [request.headers.get(name, "") for name in KEY_HEADERS]
    words = " ".join([*values, request.query.get("key", "")]).split()
    return next((word for word in words if word.startswith(KEY_PREFIX)), "")


def run(control: socket.socket, listeners: list[socket.socket]) -> None:
    """Serves until the control socket is closed."""
    asyncio.run(_serve(control, listeners))


async def _serve(control: socket.socket, listeners: list[socket.socket]) -> None:
    budget_client, setup = await BudgetClient.open(control)
    timeout = aiohttp.ClientTimeout(
        total=None, sock_connect=_CONNECT_TIMEOUT_S, sock_read=setup.read_timeout_s
    )
    # Loading the system's certificates is slow, and local model servers need none.
    has_tls = any(
        one.address.lower().startswith("https:") for one in setup.providers.values() if one.ready
    )
    tls = verifying_context() if has_tls else True
    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=_KEEPALIVE_S, ssl=tls)
    async with aiohttp.ClientSession(
        connector=connector, timeout=timeout, cookie_jar=aiohttp.DummyCookieJar()
    ) as session:
        server = Server(setup, budget_client, session)
        runner = web.ServerRunner(
            web.Server(server.handle, access_log=None), shutdown_timeout=_SHUTDOWN_TIMEOUT_S
        )
        await runner.setup()
        for listener in listeners:
            await web.SockSite(runner, listener).start()
        loop = asyncio.get_running_loop()
        # Registered transformers need no price data.
        has_upstream = any(provider.ready for provider in setup.providers.values())
        loading = [loop.run_in_executor(None, load)] if has_upstream else []
        try:
            await budget_client.run()
        finally:
            await server.close()
        await asyncio.gather(*loading)
        with suppress(OSError):
            await budget_client.close()
        await runner.cleanup()
