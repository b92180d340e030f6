"""Lists a key's calls from every node that has held its grant."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.errors import MaxwellError
from maxwell.node.http.job_calls import call_lines
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.models import API, Process
from maxwell.records.call_list import CallGap

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member

KEY_NAME: Final = re.compile(r"key-[0-9a-f]{10}(@[0-9a-f]{16})?")


class KeyCallLists:
    """Each holder bills a key to a process of the same name, and keeps its own call log."""

    def __init__(self, member: Member, locator: JobLocator) -> None:
        self._member, self._locator = member, locator

    async def after_other_nodes(
        self, key: Process, lines: AsyncIterable[str | bytes | memoryview]
    ) -> AsyncGenerator[str | bytes | memoryview]:
        """Yields the calls on the other nodes, and then `lines`, which are those of `key`."""
        own = key.node or self._member.name
        if key.outcome == "lost":  # This only stands in for the process of a node that is down.
            own = self._member.reconciler.holder_of(own)
        for node in sorted(self._member.reconciler.members.keys() - {own}):
            async for data in self._lines_of(node, key):
                yield data
        async for data in lines:
            yield data

    async def _lines_of(self, node: str, key: Process) -> AsyncGenerator[bytes]:
        gap = msgspec.json.encode(CallGap(f"node {node} is not responding")) + b"\n"
        if not self._locator.is_up(node):
            yield gap
            return
        relay, path = self._member.relay, f"{API}/processes/{key.name}"
        try:
            reply = await relay.request(node, "GET", path, timeout_s=PEER_TIMEOUT_S)
            if msgspec.json.decode(reply.body, type=Process).account != key.account:
                return  # A job of another sub-grant has the name there.
            _, chunks = await relay.stream(node, f"{path}/logs?stream={CALLS_STREAM}&all=1")
            async for data in call_lines(self._locator.stream_while_up(node, chunks)):
                yield data
        except MaxwellError as error:
            if error.code != "MX2002":
                yield gap
