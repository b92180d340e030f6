"""Carries the reports on remote jobs' model calls to the node that holds the paying account."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import MaxwellError
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import CallAnswers, ReportCalls
from maxwell.util.coalescer import Coalescer

if TYPE_CHECKING:
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.call_approvals import Answer, Report

CALLS_PATH: Final = "/v1/cluster/calls"
TIMEOUT_S: Final = 10.0
GROUP_ITEMS_MAX: Final = 100
"""The reports in one request, which keeps it within a small `max_payload`."""
REQUESTS_MAX: Final = 200
"""The concurrent requests to one node, which have room for a report from every process."""

_answers_decoder: Final = msgspec.json.Decoder(CallAnswers)


class CallReporter:
    """Sends the reports for each home node in groups, so that they share a commit there."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member, self._engine = member, engine
        self._outbox = Coalescer(self._send_all, REQUESTS_MAX * GROUP_ITEMS_MAX)

    async def send(self, sent: messages.CallsChanged) -> None:
        """Delivers reports, and passes their answers to the engine."""
        with suppress(MaxwellError):  # The node is stopping.
            await self._outbox.add(sent.home, sent.reports)

    async def _send_all(self, home: str, reports: list[tuple[int, Report]]) -> None:
        """Sends groups concurrently, so that a slow or silent home delays them only once."""
        starts = range(0, len(reports), GROUP_ITEMS_MAX)
        await asyncio.gather(*(self._send(home, reports[n : n + GROUP_ITEMS_MAX]) for n in starts))

    async def _send(self, home: str, group: list[tuple[int, Report]]) -> None:
        member, request = self._member, ReportCalls([report for _, report in group], home)
        answers: list[Answer | None] = [None] * len(group)
        with suppress(MaxwellError):  # The engine reports again.
            if (holder := member.reconciler.holder_of(home)) == member.name:
                answers[:] = (await member.billing.approve(request)).answers
            else:
                body = msgspec.json.encode(request)
                reply = await member.relay.request(
                    holder, "POST", CALLS_PATH, body, timeout_s=TIMEOUT_S
                )
                answers[:] = _answers_decoder.decode(reply.body).answers
        replies = [(pid, r.version, a) for (pid, r), a in zip(group, answers, strict=True)]
        await self._engine.request(messages.CallsAnswered(replies), messages.Done)
