"""Publishes the changes of a job's state to the API process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.job_status import process_status
from maxwell.node.rpc import messages
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.subsystems.user_pauses import PauseEvent
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.sandboxes import Sandboxes


class JobEvents:
    """Publishes job events, and notifies `Sandboxes` of exits and resumes.

    Attributes:
        has_subscribers: whether a client follows the node's events.
        is_in_cluster: whether the API process follows them for a cluster.
    """

    def __init__(
        self, engine: AuctionEngine, channel: RpcChannel[messages.RpcRequest], sandboxes: Sandboxes
    ) -> None:
        self._engine = engine
        self._channel = channel
        self._sandboxes = sandboxes
        self.has_subscribers = False
        self.is_in_cluster = False

    def publish(
        self, change: api.What, entry: ProcessEntry, status: api.Process | None = None
    ) -> None:
        if entry.exit_status is not None:
            self._sandboxes.forget(entry)
        is_followed = self.has_subscribers or self.is_in_cluster
        if not is_followed and entry.is_local_batch_job and change in ("submitted", "started"):
            return  # Building the two statuses would slow down short jobs.
        status = status or process_status(self._engine.refresh(entry))
        event = api.Change(change=change, process=status)
        self._channel.put(messages.ProcessChanged(event), can_wait=entry.is_local_batch_job)

    def on_pause_changed(self, change: PauseEvent, entry: ProcessEntry) -> None:
        if change == "resumed":
            self._sandboxes.on_resume(entry)
        self.publish(change, entry)
