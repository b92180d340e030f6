"""Tells the cluster how many more jobs of each batch this node may claim."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.daemon.rpc.batch_messages import BatchRoom, MachineStarts

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.daemon.rpc.batch_messages import GetBatchRoom
    from maxwell.daemon.services.batches.active_batch import ActiveBatch
    from maxwell.daemon.services.batches.machine_room import MachineRoom
    from maxwell.daemon.services.batches.pacing import ProviderPacing


class ClusterRoom:
    """Handles `GetBatchRoom`. `batches` are those that this node holds."""

    def __init__(
        self,
        batches: Mapping[str, ActiveBatch],
        pacing: ProviderPacing,
        machine: MachineRoom | None,
    ) -> None:
        self._batches = batches
        self._pacing = pacing
        self._machine = machine

    def request(self, request: GetBatchRoom) -> BatchRoom:
        provider = {
            name: self._pacing.request_starts(name, n) for name, n in request.active.items()
        }
        machine: dict[str, MachineStarts] = {}
        if self._machine is not None:
            self._machine.refresh()
            for name, claimed in request.claimed.items():
                machine[name] = self._machine_starts(self._machine, name, claimed)
        for name, claimed in request.claimed.items():
            starts = self._pacing.weighted_starts(name, claimed)
            if starts is not None and (name not in machine or starts < machine[name].starts):
                machine[name] = MachineStarts(starts, "weight")
        return BatchRoom(provider, self._pacing.refused_batches(), machine)

    def _machine_starts(self, machine: MachineRoom, name: str, claimed: int) -> MachineStarts:
        unstarted = max(0, claimed - machine.task_count(name))
        room = MachineStarts(machine.starts_within_memory(name) - unstarted, "memory")
        # The cluster's queue waits for free cores itself, but a VM that starts here bypasses it.
        batch = self._batches.get(name)
        if batch is not None and batch.waits_for_cores and batch.core.config.vm:
            starts = machine.starts_within_cores(name) - unstarted
            if starts < room.starts:
                return MachineStarts(starts, "cores")
        return room
