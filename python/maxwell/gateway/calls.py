"""One call that costs: understood, reserved, passed on, settled."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final, cast

import aiohttp
import msgspec
from aiohttp import web

from maxwell.gateway.apis import Refusal
from maxwell.gateway.asked import Asked, Json
from maxwell.gateway.bill import CallRecord
from maxwell.gateway.bounds import answer_tokens, bound
from maxwell.gateway.passing import read_answer, to_client, to_provider
from maxwell.gateway.published import read_usage
from maxwell.gateway.purse import NOTHING, Amount
from maxwell.gateway.streams import Events, TooLong, UsageWatch

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from maxwell.gateway.tariff import Terms
    from maxwell.gateway.till import Till
    from maxwell.gateway.wire import Provider

GONE_S_MAX: Final = 60.0
"""So long an answer is still read for its usage when its client has gone."""
STILL_S_MAX: Final = 60.0
"""A client that takes nothing for so long counts as gone: its reserve must not be held for ever."""
_TRIES_MAX: Final = 6
_MODELS_MAX: Final = 1_000
_LONGEST: Final = re.compile(rb"(?:at most|<=|maximum of|up to) (\d{1,9})\b")
"""How providers name the longest answer of a model when a longer one is asked for."""


class Call:
    """A call on its way. `run` answers it and settles it, however it ends.

    Args:
        asked: what it asks for.
        terms: what its model costs.
        provider: where it goes.
        purse: the number and the ceilings of the purse that pays.
        till: asks for funds and pays.
        session: connections to providers.
        longest: the longest answers that models have been found to allow.
    """

    def __init__(
        self,
        asked: Asked,
        terms: Terms,
        provider: Provider,
        purse: tuple[int, tuple[int | None, int | None]],
        till: Till,
        session: aiohttp.ClientSession,
        longest: dict[str, int],
    ) -> None:
        self._asked = asked
        self._terms = terms
        self._provider = provider
        self._purse = purse
        self._till = till
        self._session = session
        self._longest = longest
        self._reserved: Amount = NOTHING
        self._number: int | None = None
        self._record = CallRecord(
            provider=asked.api.provider,
            model=asked.model[:200],
            energy_source=terms.energy_source,
            cost_source=terms.cost_source,
        )

    async def run(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answers a client.

        Raises:
            Refusal: the purse is empty, or the provider does not answer.
        """
        limit = await self._reserve()
        try:
            if _has_gone(request):
                self._settle(NOTHING, failed=True)
                return web.Response()
            return await self._pass(request, limit)
        except (aiohttp.ConnectionTimeoutError, aiohttp.ClientConnectorError) as error:
            # Nothing has left this machine.
            self._settle(NOTHING, failed=True)
            raise Refusal("unreachable", f"{self._provider.address}: {error}") from error
        except TimeoutError as error:
            raise Refusal("silent", f"{self._provider.address} has sent nothing") from error
        except aiohttp.ClientError as error:
            text = f"{self._provider.address} broke off: {error or type(error).__name__}"
            raise Refusal("unreachable", text) from error
        finally:
            # Whatever is not settled by now may have been done and charged.
            self._settle(None, failed=True)

    # Its money.

    async def _reserve(self) -> int | None:
        """Sets the most aside that the call can cost; returns the limit to set for its answers."""
        number, granted = self._purse
        wanted = bound(self._asked, self._terms, granted)
        answer = await self._till.reserve(number, wanted.most, wanted.least, self._record)
        if answer.amount is None:
            raise Refusal("purse", answer.reason)
        self._number, self._reserved = answer.id, answer.amount
        if not wanted.sets_limit:
            return None
        return answer_tokens(self._asked, self._terms, self._reserved)

    def _settle(self, used: Amount | None, *, failed: bool = False, **tokens: int) -> None:
        """Pays, once; None: all that was reserved."""
        if self._number is None:
            return
        call = msgspec.structs.replace(
            self._record,
            used=self._reserved if used is None else used,
            counted=used is not None,
            failed=failed,
            **tokens,
        )
        self._till.settle(self._number, call)
        self._number = None

    def _settle_by(self, answer: Json | None) -> None:
        """Pays by the usage in an answer, once; all that was reserved when there is none."""
        if self._number is None:
            return
        api = self._asked.api
        counts = None if answer is None else read_usage(api.provider, api.flavor, answer)
        if answer is None or counts is None:
            self._settle(None)
            return
        usage = cast(Json, answer["usage"])
        told = {"service_tier": answer.get("service_tier"), "speed": usage.get("speed")}
        context = self._asked.context | {k: v for k, v in told.items() if isinstance(v, str)}
        try:
            used = self._terms.amount(counts, context, self._asked.choices)
        except ValueError:
            self._settle(None)
            return
        self._settle(
            used,
            input_tokens=counts["input_tokens"],
            cached_tokens=counts.get("cache_read_tokens", 0),
            output_tokens=counts.get("output_tokens", 0),
        )

    # Its way.

    async def _pass(self, request: web.BaseRequest, limit: int | None) -> web.StreamResponse:
        asked = self._asked
        url = self._provider.address + asked.api.path
        if request.query_string:
            url += f"?{request.query_string}"
        if limit is not None:
            limit = min(limit, self._longest.get(asked.model, limit))
        for _ in range(_TRIES_MAX):
            if limit is not None:
                asked.limit(limit)
            async with self._session.post(
                url,
                data=msgspec.json.encode(asked.body),
                headers=to_provider(request.headers, self._provider.headers),
                proxy=self._provider.proxy,
                allow_redirects=False,
            ) as answer:
                if answer.status == 200 and answer.content_type == "text/event-stream":
                    return await self._stream(request, answer)
                body = await read_answer(answer)
                shorter = _shorter(answer.status, body, limit)
                if shorter is None:
                    return self._whole(answer, body)
                limit = shorter
                if len(self._longest) < _MODELS_MAX:
                    self._longest[asked.model] = shorter
        raise Refusal("request", f"{asked.model}: the provider takes no limit for its answers")

    def _whole(self, answer: aiohttp.ClientResponse, body: bytes) -> web.Response:
        if answer.status >= 400:
            # Errors are not charged by providers.
            self._settle(NOTHING, failed=True)
        elif answer.status >= 300:
            self._settle(NOTHING, failed=True)
            where = answer.headers.get("location", "nowhere")
            text = f"{self._provider.address} says that it is now at {where[:200]}"
            raise Refusal("unreachable", text)
        else:
            self._settle_by(_read_object(body))
        return web.Response(status=answer.status, body=body, headers=to_client(answer))

    async def _stream(
        self, request: web.BaseRequest, answer: aiohttp.ClientResponse
    ) -> web.StreamResponse:
        """Passes events on as they come; the bill is right before the client sees the last one."""
        response = web.StreamResponse(status=answer.status, headers=to_client(answer))
        events = Events()
        watch = UsageWatch(self._asked.api, hides=self._asked.hides_usage)
        client = _Client(request, response)
        try:
            await client.open()
            async for chunk in answer.content.iter_any():
                passed = b"".join([watch.take(event) for event in events.feed(chunk)])
                if watch.complete:
                    self._settle_by(watch.answer)
                await client.write(passed)
                if client.gone_s > GONE_S_MAX:
                    break
            await client.write(events.rest())
        except (aiohttp.ClientError, TimeoutError, TooLong):
            self._settle_by(watch.answer)
            client.cut()
            return response
        self._settle_by(watch.answer)
        await client.close()
        return response


class _Client:
    """A client that may go away, or stand still, while its answer is read."""

    def __init__(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        self._request = request
        self._response = response
        self._gone_at: float | None = None

    @property
    def gone_s(self) -> float:
        """For how long it has been away."""
        now = asyncio.get_running_loop().time()
        return 0.0 if self._gone_at is None else now - self._gone_at

    async def open(self) -> None:
        await self._try(self._response.prepare(self._request))

    async def write(self, data: bytes) -> None:
        if data and self._gone_at is None:
            await self._try(self._response.write(data))

    async def close(self) -> None:
        if self._gone_at is None:
            await self._try(self._response.write_eof())

    def cut(self) -> None:
        """Ends the connection; an answer that breaks off must not look whole."""
        if self._gone_at is None:
            self._gone_at = asyncio.get_running_loop().time()
        if self._request.transport is not None:
            self._request.transport.abort()

    async def _try(self, step: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout(STILL_S_MAX):
                await step
        except (ConnectionError, aiohttp.ClientError, TimeoutError):
            self.cut()


def _has_gone(request: web.BaseRequest) -> bool:
    return request.transport is None or request.transport.is_closing()


def _read_object(body: bytes) -> Json | None:
    try:
        value: Any = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return cast(Json, value) if isinstance(value, dict) else None


def _shorter(status: int, body: bytes, limit: int | None) -> int | None:
    """Returns the limit to try next when the provider finds the gateway's own too long."""
    if limit is None or status != 400 or b"max_" not in body or limit <= 1:
        return None
    named = _LONGEST.search(body)
    if named is not None and 0 < int(named[1]) < limit:
        return int(named[1])
    return limit // 4
