"""Answers a call with a recorded reply, once the job's own limits have counted it."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.gateway.shared.providers import BEDROCK
from maxwell.gateway.shared.server_identity import server_identity
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.parsing.json_values import as_object, as_objects
from maxwell.gateway.worker.protocols.bedrock import count_headers
from maxwell.gateway.worker.replay.recorded_replies import Match, RecordedReplies
from maxwell.gateway.worker.replay.streams import streamed_response
from maxwell.gateway.worker.serving.client_response import json_response
from maxwell.gateway.worker.transcripts.key_mask import KeyMask
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.transcript_log import body_value
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Setup
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.loops.conversations import ConversationCall
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.client_response import ClientResponse
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route
    from maxwell.records.model_bill import CallRecord
    from maxwell.records.transcript import Exchange


class Replayer:
    """Reuses the replies in one process's recordings, which it reads at the first call."""

    def __init__(self, setup: Setup, budget_client: BudgetClient) -> None:
        self._setup = setup
        self._budget_client = budget_client
        self._mask: Final = KeyMask(setup.providers.values())
        self._replies: RecordedReplies | None = None
        self._turn: Final = asyncio.Lock()
        self._skipped: Final = CoveredTime()
        """When the recorded calls whose time has been counted were in flight."""

    async def answer(
        self,
        request: Request,
        route: Route,
        data: bytes,
        parsed: ModelRequest,
        upstream: Upstream,
        record: CallRecord,
        purse: int,
        conversation: ConversationCall | None,
    ) -> ClientResponse | None:
        """Returns a recorded reply; None if the call has to go the way of a new one."""
        async with self._turn:
            if self._replies is not None and self._replies.is_empty:
                return None
            match = await asyncio.to_thread(self._take, route, data)
        if isinstance(match, str):
            if request.recording is not None:
                request.recording.difference = match
            return None
        earlier = match.recorded.exchange
        if earlier.is_streamed:
            response = streamed_response(
                route,
                parsed.body,
                as_object(match.reply),
                is_sse=("alt", "sse") in request.query,
                sends_usage=upstream.may_send_usage,
            )
            if response is None:
                return None
        else:
            response = json_response(match.reply)
            if route.api is not None and route.protocol == BEDROCK:
                usage = route.api.read_usage(parsed, as_object(match.reply))
                response.headers.update(count_headers(usage))
        if conversation is not None and not self._allows(conversation, earlier):
            return None
        reply = Reply()
        for part in as_objects(match.reply):
            reply.read(part)
        record = replace(
            record if conversation is None else conversation.annotate(record),
            status=earlier.status,
            tools=reply.tools,
            truncated=earlier.truncated,
            is_reused=True,
            reused_microusd=earlier.cost_microusd,
            reused_uj=earlier.energy_uj,
            is_borrowed=match.recorded.is_borrowed,
        )
        skipped_ns = self._skipped.add(earlier.sent_unix_ns, earlier.duration_ns)
        granted = await self._budget_client.reuse(purse, record, match.recorded.id, skipped_ns)
        if granted.outcome != "granted":
            return None
        if conversation is not None:
            used = Amount(earlier.energy_uj, earlier.cost_microusd)
            conversation.settle_reused(replace(record, used=used), reply, earlier.duration_ns)
        if request.recording is not None:
            body = msgspec.json.encode(match.reply)
            await request.recording.on_reuse(record, granted.id, earlier, body)
        await asyncio.sleep(granted.delay_ns / NS_PER_S)  # The time limit would have come first.
        return response

    def _take(self, route: Route, data: bytes) -> Match | str:
        if self._replies is None:
            self._replies = RecordedReplies(self._setup.replay)
        if self._replies.is_empty:
            return ""
        server = server_identity(self._setup.providers[route.provider])
        request = body_value(self._mask.request(data))
        return self._replies.take(route.provider, server, route.path, request)

    def _allows(self, conversation: ConversationCall, earlier: Exchange) -> bool:
        """Returns False if a conversation has been refused, or its limit does not cover a reply."""
        needed_microusd = 1 if self._setup.is_soft else earlier.cost_microusd
        left_microusd = conversation.left_microusd + conversation.inherited_microusd
        is_covered = not conversation.is_limited or needed_microusd <= left_microusd
        return is_covered and not conversation.state.refusal


class CoveredTime:
    """A union of intervals, which may arrive in any order.

    >>> covered = CoveredTime()
    >>> covered.add(10, 5), covered.add(0, 5), covered.add(3, 20), covered.add(1, 2)
    (5, 5, 13, 0)
    """

    def __init__(self) -> None:
        self._intervals: list[tuple[int, int]] = []
        """Their starts and ends, sorted and disjoint."""

    def add(self, start_ns: int, duration_ns: int) -> int:
        """Adds an interval, and returns by how much the union has grown."""
        end_ns = start_ns + duration_ns
        first = bisect_left(self._intervals, start_ns, key=itemgetter(1))
        last = bisect_right(self._intervals, end_ns, key=itemgetter(0))
        if touched := self._intervals[first:last]:
            start_ns, end_ns = min(start_ns, touched[0][0]), max(end_ns, touched[-1][1])
        self._intervals[first:last] = [(start_ns, end_ns)]
        return end_ns - start_ns - sum(end - start for start, end in touched)
