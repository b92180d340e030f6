"""Builds the parts that run a node's batches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.node.rpc.messages import ProcessChanged
from maxwell.node.services.batches.archive import BatchArchive
from maxwell.node.services.batches.charges import TaskCharges
from maxwell.node.services.batches.cluster_sync import ClusterSync
from maxwell.node.services.batches.control import BatchControl
from maxwell.node.services.batches.local_exits import LocalExits
from maxwell.node.services.batches.local_starts import LocalStarts
from maxwell.node.services.batches.queries import BatchQueries
from maxwell.node.services.batches.registry import BatchRegistry
from maxwell.node.services.batches.retries import RetryChecks
from maxwell.node.services.batches.start_gate import BatchGate
from maxwell.node.services.batches.start_room import StartRoom
from maxwell.node.services.batches.takeover import BatchTakeover
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.machine_room import MachineRoom
    from maxwell.node.services.reward_funding import SponsorManager
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.judging import KeptAttempt
    from maxwell.records.task_results import TaskAttempt


class BatchServices:
    """The parts, which share one `BatchRegistry`.

    Args:
        sponsors: keeps a batch's rewards open until the batch finishes.
        publish: sends a batch's lifecycle event to the API process.
        publish_job: does the same for one of its jobs.
        find_kept: see `find_kept_attempt`. Without it, no attempt has any output left.
        find_lost: see `find_lost_pids`.
        kill: terminates a process and prevents its restart.
        machine: limits the starts to its memory and cores; None if jobs use neither.

    Attributes:
        active: the unfinished batches that this node holds, by name.
        archive: retains finished batches.
        queries: finds batches, their names and their tasks.
        retries: checks a retry.
        control: adds and cancels batches, and raises their totals.
        gate: decides whether a batch's next job is due.
        room: decides how many more of its jobs this node has room for.
        starts: starts the jobs that run on this node alone.
        exits: counts them.
        cluster: does both for the cluster's jobs.
        charges: takes the cost of those from the ledger.
        takeover: moves batches between nodes.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        sponsors: SponsorManager,
        *,
        publish: Callable[[ProcessChanged], object],
        publish_job: Callable[[api.What, ProcessEntry], None],
        find_kept: Callable[[str, TaskAttempt], KeptAttempt | None] = lambda _name, _attempt: None,
        find_lost: Callable[[], frozenset[int]] = frozenset,
        kill: Callable[[ProcessEntry, ExitStatus], None],
        machine: MachineRoom | None = None,
    ) -> None:
        def publish_batch(change: api.What, status: api.Process) -> None:
            publish(ProcessChanged(api.Change(change=change, process=status)))

        tasks = persistent.tasks
        archive = BatchArchive(persistent, engine.economy.ledger.batch_totals, publish_batch)
        registry = BatchRegistry(engine, persistent, archive, sponsors, publish_batch)
        engine.batch_weights.held = registry.active
        self.active: Final = registry.active
        self.archive: Final = archive
        self.queries: Final = BatchQueries(registry.active, archive.statuses, tasks)
        self.retries: Final = RetryChecks(archive.statuses, tasks, find_lost)
        self.control: Final = BatchControl(engine, persistent, registry, kill)
        self.gate: Final = BatchGate(engine, persistent, registry)
        self.room: Final = StartRoom(engine, registry.active, machine)
        self.starts: Final = LocalStarts(
            engine,
            persistent,
            registry=registry,
            gate=self.gate,
            room=self.room,
            machine=machine,
            publish_job=publish_job,
            find_kept=find_kept,
        )
        self.exits: Final = LocalExits(registry)
        self.cluster: Final = ClusterSync(engine, tasks, registry, archive, self.gate)
        self.charges: Final = TaskCharges(
            tasks, registry, archive, engine.economy.ledger.batch_totals
        )
        self.takeover: Final = BatchTakeover(
            engine,
            tasks,
            registry=registry,
            archive=archive,
            control=self.control,
            publish=publish_batch,
        )
