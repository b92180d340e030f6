"""Decides how many more of a batch's jobs may start on this node, for it and for the cluster.

The answer is the least that memory, cores, the batch's weight and its providers allow. Dollars are
not a node's, so `start_gate` applies them when a task leaves the queue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.total import has_pacing_limit
from maxwell.node.rpc.batch_messages import BatchJobs, BatchRoom, Room

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.rpc.batch_messages import GetBatchRoom
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.machine_room import MachineRoom

_PACED_STARTS_MAX: Final = 32
"""The cluster asks again after this many claims, because a provider may have pushed back."""


class StartRoom:
    """`batches` are those that this node holds. `machine` is None if jobs use no memory or core."""

    def __init__(
        self, engine: AuctionEngine, batches: Mapping[str, ActiveBatch], machine: MachineRoom | None
    ) -> None:
        self._engine = engine
        self._batches = batches
        self._machine = machine

    def for_local(self, batch: ActiveBatch) -> Room | None:
        """Returns the room of a batch that runs on this node alone; None if nothing limits it."""
        config = batch.core.config
        is_paced = config.has_default_parallel and bool(config.command)
        expects_calls = is_paced and (
            has_pacing_limit(config) or self._engine.economy.ledger.limits_dollars(config.account)
        )
        jobs = BatchJobs(len(batch.core.cursor.active), is_paced, expects_calls)
        return self._room(batch.name, jobs, unstarted=0, waits_for_cores=batch.waits_for_cores)

    def for_cluster(self, request: GetBatchRoom) -> BatchRoom:
        """Returns how many more jobs of each batch this node may claim."""
        rooms: dict[str, Room] = {}
        for name, jobs in request.batches.items():
            started = 0 if self._machine is None else self._machine.task_count(name)
            # The cluster's queue waits for cores itself, but a VM that starts here bypasses it.
            batch = self._batches.get(name)
            waits = batch is not None and batch.waits_for_cores and bool(batch.core.config.vm)
            unstarted = max(0, jobs.active - started)
            if room := self._room(name, jobs, unstarted=unstarted, waits_for_cores=waits):
                rooms[name] = room
        return BatchRoom(rooms, self.refused_batches())

    def refused_batches(self) -> list[str]:
        """Returns the batches whose credit at the provider may be exhausted."""
        calls = self._engine.model_calls
        return [] if calls is None else calls.refused_batches()

    def _room(
        self, name: str, jobs: BatchJobs, *, unstarted: int, waits_for_cores: bool
    ) -> Room | None:
        rooms = (
            *self._machine_rooms(name, unstarted, waits_for_cores=waits_for_cores),
            *self._shared_rooms(name, jobs),
        )
        return min(rooms, key=lambda room: max(0, room.starts), default=None)

    def _machine_rooms(self, name: str, unstarted: int, *, waits_for_cores: bool) -> Iterator[Room]:
        if (machine := self._machine) is None:
            return
        machine.refresh()
        yield Room(machine.starts_within_memory(name) - unstarted, "memory")
        if waits_for_cores:
            yield Room(machine.starts_within_cores(name) - unstarted, "cores")

    def _shared_rooms(self, name: str, jobs: BatchJobs) -> Iterator[Room]:
        cpu_shares, calls = self._engine.cpu_shares, self._engine.model_calls
        if cpu_shares is not None and (starts := cpu_shares.starts(name)) is not None:
            yield Room(starts, "weight")
        if calls is None:
            return
        if (starts := calls.weighted_starts(name, jobs.active)) is not None:
            yield Room(starts, "weight")
        if not jobs.is_paced:
            return
        starts = calls.paced_starts(name, jobs.active, expects_calls=jobs.expects_calls)
        if starts is not None:
            yield Room(min(starts, _PACED_STARTS_MAX), "provider")
