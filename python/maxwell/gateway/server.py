"""The server: who calls, what is served, and the end."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import aiohttp
import msgspec
from aiohttp import web

from maxwell.gateway.apis import SERVED, Refusal, find_api, find_free, provider_of
from maxwell.gateway.asked import understand
from maxwell.gateway.bill import CallRecord
from maxwell.gateway.calls import Call
from maxwell.gateway.environment import ANTHROPIC
from maxwell.gateway.parts import PATH, Parts
from maxwell.gateway.passing import (
    find_proxy,
    read_answer,
    read_request,
    refusal_response,
    to_client,
    to_provider,
)
from maxwell.gateway.published import load
from maxwell.gateway.tariff import Tariff, Unlisted
from maxwell.gateway.till import Till

if TYPE_CHECKING:
    import socket

    from maxwell.gateway.wire import Provider, Setup

_CONNECT_S_MAX: Final = 30.0
_END_S_MAX: Final = 0.5


class Server:
    """Answers clients of one run."""

    def __init__(self, setup: Setup, till: Till, session: aiohttp.ClientSession) -> None:
        self._providers = {
            name: msgspec.structs.replace(provider, proxy=find_proxy(provider.address))
            for name, provider in setup.providers.items()
        }
        self._till = till
        self._session = session
        ready = tuple(name for name, provider in setup.providers.items() if provider.ready)
        self._parts = Parts(setup.key, setup.granted, till, ready)
        self._tariff = Tariff(setup.own, setup.tariff_file, setup.requires)
        self._longest: dict[str, int] = {}
        self._tasks: set[asyncio.Task[object]] = set()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answers a request."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            return await self._answer(request)
        except Refusal as refusal:
            return refusal_response(refusal, provider_of(request.path))
        finally:
            self._tasks.discard(task)

    async def close(self) -> None:
        """Cuts off what is in flight; each call settles itself."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        key = _key(request)
        purse = self._parts.find(key)
        if purse is None:
            raise Refusal(
                "key",
                "this is the gateway of a Maxwell run, and the key is not the run's; use the "
                "OPENAI_API_KEY or ANTHROPIC_API_KEY that the program was started with",
            )
        if request.path == PATH and request.method == "POST":
            return web.json_response(await self._parts.split(key, await read_request(request)))
        if request.path == PATH and request.method == "DELETE":
            self._parts.join(key)
            return web.Response(status=204)
        free = find_free(request.method, request.path)
        if free is not None:
            return await self._pass_free(request, *free)
        api = find_api(request.method, request.path)
        if api is None:
            path = request.path[:200]
            raise Refusal(
                "unknown", f"{request.method} {path} is not served by Maxwell's gateway: {SERVED}"
            )
        asked = understand(api, await read_request(request))
        provider = self._provider(api.provider)
        try:
            terms = self._tariff.terms(
                asked.model, api.provider, provider.address, writes=bool(api.limits)
            )
        except Unlisted as unlisted:
            call = CallRecord(provider=api.provider, model=asked.model[:200], refused=True)
            self._till.refused(call)
            raise Refusal("request", str(unlisted)) from unlisted
        call = Call(asked, terms, provider, purse, self._till, self._session, self._longest)
        return await call.run(request)

    def _provider(self, name: str) -> Provider:
        provider = self._providers[name]
        if not provider.ready:
            variable = f"{name.upper()}_API_KEY"
            raise Refusal(
                "key", f"Maxwell was started without {variable}: set it before `maxwell run`"
            )
        return provider

    async def _pass_free(self, request: web.BaseRequest, name: str, path: str) -> web.Response:
        provider = self._provider(name)
        query = f"?{request.query_string}" if request.query_string else ""
        try:
            async with self._session.request(
                request.method,
                provider.address + path + query,
                data=await read_request(request) or None,
                headers=to_provider(request.headers, provider.headers),
                proxy=provider.proxy,
                allow_redirects=False,
            ) as answer:
                body = await read_answer(answer)
                return web.Response(status=answer.status, body=body, headers=to_client(answer))
        except (aiohttp.ClientError, TimeoutError) as error:
            text = f"{provider.address}: {error or type(error).__name__}"
            raise Refusal("unreachable", text) from error


def _key(request: web.BaseRequest) -> str:
    """Returns the key that a client shows, as either provider wants it."""
    bearer = request.headers.get("Authorization", "")
    own = request.headers.get("X-Api-Key", "")
    if own and request.path.startswith(f"/{ANTHROPIC}/"):
        return own
    return bearer[7:].strip() if bearer[:7].lower() == "bearer " else own


def run(control: socket.socket, listeners: list[socket.socket]) -> None:
    """Serves until the control socket is closed."""
    asyncio.run(_serve(control, listeners))


async def _serve(control: socket.socket, listeners: list[socket.socket]) -> None:
    till, setup = await Till.open(control)
    timeout = aiohttp.ClientTimeout(
        total=None, sock_connect=_CONNECT_S_MAX, sock_read=setup.silence_s_max
    )
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(
        connector=connector, timeout=timeout, cookie_jar=aiohttp.DummyCookieJar()
    ) as session:
        server = Server(setup, till, session)
        runner = web.ServerRunner(
            web.Server(server.handle, access_log=None), shutdown_timeout=_END_S_MAX
        )
        await runner.setup()
        for listener in listeners:
            await web.SockSite(runner, listener).start()
        loading = asyncio.get_running_loop().run_in_executor(None, load)
        await till.run()
        await loading
        await server.close()
        with suppress(OSError):
            await till.close()
        await runner.cleanup()
