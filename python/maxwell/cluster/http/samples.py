"""Extends the status samples that `top` and the web UI display to the whole cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.cluster.http.membership import current_nodes
from maxwell.node.http.responses import encode
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from maxwell.cluster.member import Member

_SAMPLE_PREFIX: Final = b'{"node":'
_sample_decoder: Final = msgspec.json.Decoder(api.Sample)


async def with_cluster_samples(
    events: AsyncIterator[bytes],
    member: Member,
    list_active: Callable[[], Awaitable[list[api.Process]]],
) -> AsyncIterator[bytes]:
    """Yields event lines, adding the processes and power of all nodes to each sample."""
    peers_mw, refresh_at_ms = 0, 0
    async for lines in events:
        for line in lines.splitlines(keepends=True):
            if not line.startswith(_SAMPLE_PREFIX):
                yield line
                continue
            sample = _sample_decoder.decode(line)
            if member.now_ms() >= refresh_at_ms:
                nodes = (await current_nodes(member) or {}).values()
                peers_mw = sum(n.power_mw for n in nodes if n.is_up and n.name != member.name)
                refresh_at_ms = member.now_ms() + HEARTBEAT_MS
            power_mw = sample.node.power_mw + peers_mw
            sample = replace(sample, processes=await list_active(), cluster_power_mw=power_mw)
            yield encode(sample) + b"\n"
