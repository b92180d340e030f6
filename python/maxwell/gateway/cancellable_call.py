"""Cancels a provider's stream when its client has gone, and estimates what the call has cost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from maxwell.gateway.error_responses import Refusal
from maxwell.gateway.job_limits import is_disconnected
from maxwell.gateway.stream_cancellation import OutputEstimate
from maxwell.gateway.usage_pricing import price_usage
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from collections.abc import Callable

    import aiohttp
    from aiohttp import web

    from maxwell.gateway.cost_bounds import CostBound
    from maxwell.gateway.model_request import ModelRequest
    from maxwell.gateway.protocols.base import ApiAdapter, StreamState
    from maxwell.gateway.reservation import Reserver
    from maxwell.gateway.stream_parser import UsageTracker
    from maxwell.gateway.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

_DISCONNECT_POLL_S: Final = 0.2


def can_cancel(upstream: Upstream, parsed: ModelRequest) -> bool:
    """Returns whether a call can be cancelled, and its cost follows from its text and duration."""
    has_fees = parsed.search is not None or parsed.is_media or bool(parsed.unbounded)
    return upstream.stops_billing and not has_fees


async def close_when_abandoned(
    request: web.BaseRequest, reply: aiohttp.ClientResponse, watch: UsageTracker
) -> None:
    """Closes the provider's stream after the client's, unless only its usage remains."""
    while not watch.state.finished:
        if is_disconnected(request):
            reply.close()
            return
        await asyncio.sleep(_DISCONNECT_POLL_S)


class CancellableCall:
    """Prices a stream that ends before it reports usage. Create it when the request is sent."""

    def __init__(
        self, api: ApiAdapter, parsed: ModelRequest, upstream: Upstream, reserver: Reserver
    ) -> None:
        self.output: Final = OutputEstimate()
        self._api = api
        self._parsed = parsed
        self._upstream = upstream
        self._reserver = reserver

    async def charge(
        self,
        state: StreamState,
        record: CallRecord,
        bound: CostBound,
        limit: int | None,
        settle: Callable[[CallRecord], None],
        *,
        may_count: bool,
    ) -> None:
        """Calls `settle` once with the estimate, even if the task is cancelled meanwhile.

        Args:
            bound: the cost bound that the reservation covers.
            limit: the output token limit that the gateway sent.
            may_count: whether to allow a request to the provider's token-count endpoint.
        """
        tokens = min(self.output.tokens(), limit or bound.longest)
        most = bound.amount(tokens)
        priced = self._price_reported_input(state, record, tokens * self._parsed.choices)
        try:
            if priced is None and may_count:
                with suppress(Refusal):
                    bound = await self._reserver.tightest_bound()
        finally:
            priced = priced or replace(record, output_tokens=tokens, used=bound.amount(tokens))
            self._upstream.history.forget(self._parsed.conversation)
            used = Amount(*map(min, astuple(priced.used), astuple(most)))
            settle(replace(priced, used=used, estimated=True))

    def _price_reported_input(
        self, state: StreamState, record: CallRecord, output_tokens: int
    ) -> CallRecord | None:
        """Prices a stream that has reported its input, which includes the cached part."""
        usage = self._api.read_usage(self._parsed, state.response)
        if usage is None or len(usage.passes) != 1 or self._parsed.attempts:
            return None
        usage.passes[0][1]["output_tokens"] = max(output_tokens, usage.total("output_tokens"))
        usage.cost_usd = None
        try:
            return price_usage(self._upstream, self._parsed, usage, self._reserver.at, record)
        except ValueError:
            return None
