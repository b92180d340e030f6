"""Sends periodic samples of the node and its jobs to subscribed clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.node.rpc import messages
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.job_queries import JobQueries
    from maxwell.node.services.node_status import NodeStatus
    from maxwell.node.services.storage_status import StorageStatus

SAMPLE_INTERVAL_S: Final = 1.0
SAMPLED_PER_S_MAX: Final = 1_000
"""Every sample lists all jobs, so a node with more jobs than this sends samples less often."""


class StatusSampler:
    """Sends samples while the API process has subscribers."""

    def __init__(
        self,
        engine: AuctionEngine,
        channel: RpcChannel[messages.RpcRequest],
        storage: StorageStatus,
        queries: JobQueries,
        status: NodeStatus,
    ) -> None:
        self._engine = engine
        self._channel = channel
        self._storage = storage
        self._queries = queries
        self._status = status
        self._clock = engine.clock.source
        self._sampled_s = 0.0
        self.has_subscribers = False

    def send_if_due(self) -> None:
        if not self.has_subscribers:
            return
        interval_s = max(SAMPLE_INTERVAL_S, len(self._engine.processes.current) / SAMPLED_PER_S_MAX)
        if self._clock.monotonic_s() - self._sampled_s < interval_s:
            return
        self._sampled_s = self._clock.monotonic_s()
        if self._storage.error is not None or self._channel.is_congested:
            return
        listed = self._queries.statuses(messages.ListProcesses())
        processes = sorted(listed, key=lambda process: bool(process.batch))
        sample = api.Sample(node=self._status.record(), processes=processes)
        self._channel.put(messages.Sampled(sample))
