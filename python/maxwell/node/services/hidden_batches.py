"""Hides the local copies of cluster batches while a peer holds their accounts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.status import taken_over
from maxwell.errors import NodeError
from maxwell.node.rpc import messages
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.batches.queries import BatchQueries
    from maxwell.node.services.storage_status import StorageStatus


class HiddenBatches:
    """Tracks the batches whose copies on this node are outdated."""

    def __init__(
        self,
        batches: BatchQueries,
        channel: RpcChannel[messages.RpcRequest],
        storage: StorageStatus,
    ) -> None:
        self._batches = batches
        self._channel = channel
        self._storage = storage
        self.names: set[str] = set()

    def require_visible(self, name: str) -> None:
        """Raises `NodeError` if `name` is a hidden batch."""
        if name in self.names:
            raise NodeError(
                f"batch {name!r} is moving to another node", code="MX2002", hint="try again shortly"
            )

    def set_hidden(self, *, on: bool) -> None:
        """Sends clients to the batches' new node. The copies stay, for the merge on return."""
        before = self.names
        self.names = set()
        if on:
            templates = self._batches.templates
            self.names = {template.config.name for template in templates if template.is_portable}
        for name in sorted(before ^ self.names):
            if not self._batches.is_active(name) or (status := self._batches.find(name)) is None:
                continue
            if on:
                status = taken_over(status)
            change = api.Change(change="ended" if on else "submitted", process=status)
            self._channel.put(
                messages.ProcessChanged(change), force=self._storage.error is not None
            )
