"""Constructs a node's services and connects them.

Each service receives only the services that it uses. The whole set is for the code that drives
them: `request_dispatcher`, `node_lifecycle` and the event loop.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.node.replication.service import LedgerService
from maxwell.node.rpc import messages
from maxwell.node.services.accounts import AccountManager
from maxwell.node.services.batches.attempt_logs import find_kept_attempt, find_lost_pids
from maxwell.node.services.batches.group_kill_guard import GroupKillGuard
from maxwell.node.services.batches.machine_room import MachineReadings, MachineRoom
from maxwell.node.services.batches.service import BatchServices
from maxwell.node.services.cluster_attempts import ClusterAttempts
from maxwell.node.services.cluster_rewards import ClusterRewardService
from maxwell.node.services.fleet_resources import FleetResources
from maxwell.node.services.grants import GrantManager
from maxwell.node.services.hidden_batches import HiddenBatches
from maxwell.node.services.idle_tracker import IdleTracker
from maxwell.node.services.job_control import JobControl, kill_without_restart
from maxwell.node.services.job_corrections import JobCorrections
from maxwell.node.services.job_events import JobEvents
from maxwell.node.services.job_exits import JobExits
from maxwell.node.services.job_queries import JobQueries
from maxwell.node.services.job_recordings import JobRecordings
from maxwell.node.services.job_restarts import JobRestarts
from maxwell.node.services.key_conversations import KeyConversations
from maxwell.node.services.late_usage import LateUsage
from maxwell.node.services.model_keys import ModelKeys
from maxwell.node.services.node_status import NodeStatus
from maxwell.node.services.remote_calls import RemoteCallManager
from maxwell.node.services.reservations import ReservationManager
from maxwell.node.services.responder import Responder
from maxwell.node.services.reward_funding import SponsorManager
from maxwell.node.services.run_leftovers import RunLeftovers
from maxwell.node.services.sandbox_keeper import SandboxKeeper
from maxwell.node.services.sandboxes import Sandboxes
from maxwell.node.services.shutdown_state import ShutdownState
from maxwell.node.services.status_sampler import StatusSampler
from maxwell.node.services.storage_status import StorageStatus
from maxwell.node.services.submissions import Payers, SubmissionManager
from maxwell.node.services.usage_checkpoints import Checkpoints
from maxwell.node.services.vm_suspension import VmSuspender
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR
from maxwell.node.storage.exit_history import ExitHistory
from maxwell.records.api.state_dir import LATE_USAGE_DIR

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.compile_queue import CompileQueue
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.services.metrics import MetricsCollector
    from maxwell.node.services.resource_reference_checks import ResourceCatalog
    from maxwell.node.storage.state import PersistentState


class NodeServices:
    """The services of the engine process, in the order of their dependencies."""

    def __init__(
        self,
        engine: AuctionEngine,
        journal: DaemonJournal,
        compile_queue: CompileQueue,
        channel: RpcChannel[messages.RpcRequest],
        *,
        state: Path,
        persistent: PersistentState,
        metrics: MetricsCollector,
        catalog: ResourceCatalog,
        host: MachineReadings,
    ) -> None:
        self._engine = engine
        self.metrics: Final = metrics
        self.shutdown: Final = ShutdownState()
        self.storage: Final = StorageStatus(engine, persistent, state)
        self.responder: Final = Responder(channel, self.storage)
        self.exited: Final = ExitHistory(
            persistent, (journal.logs, journal.calls, journal.transcript_logs), journal.retention
        )
        engine.start_gate.is_enabled = True
        kill = partial(kill_without_restart, engine, persistent)

        # Sandboxes and job events.
        self.sandboxes: Final = Sandboxes(engine, persistent, kill)
        self.keeper: Final = SandboxKeeper(engine, persistent, state, lambda: self.processes, kill)
        events = JobEvents(engine, channel, self.sandboxes)
        self.events: Final = events
        engine.pauses.on_change = events.on_pause_changed

        # Usage and funding.
        self.checkpoints: Final = Checkpoints(engine, persistent, channel.put, metrics.usage, state)
        engine.usage_store = self.checkpoints
        self.accounts: Final = AccountManager(engine, persistent)
        self.accounts.unconfirmed_today = metrics.usage.unconfirmed_today
        self.resources: Final = FleetResources(engine, persistent)
        self.sponsors: Final = SponsorManager(engine.economy, persistent, self.resources)
        self.rewards: Final = ClusterRewardService(
            engine, persistent, metrics.usage, self.exited, catalog
        )
        self.grants: Final = GrantManager(
            engine,
            persistent,
            self.accounts,
            state=state,
            processes=lambda: self.processes,
            kill=kill,
            usage=metrics.usage,
        )
        payers = Payers(self.accounts, self.sponsors, self.grants)
        ledger = engine.economy.ledger
        calls = engine.model_calls
        assert calls is not None, "BUG: a node without a gateway"
        calls.gateway_process.usage_directory = str(state.absolute() / LATE_USAGE_DIR)
        self.call_reports: Final = calls.scheduler.reports
        self.call_reports.send = lambda home, group: channel.put(messages.CallsChanged(home, group))
        self.call_reports.on_lease = self.checkpoints.on_lease
        self.checkpoints.unused_lease = self.call_reports.unused_lease

        # Batches, submissions and work that other nodes pay for or run.
        machine = MachineRoom(engine.processes, host, engine.config.cells)
        self.group_kill_guard: Final = GroupKillGuard(engine, host)
        self.batches: Final = BatchServices(
            engine,
            persistent,
            self.sponsors,
            publish=channel.put,
            publish_job=events.publish,
            find_kept=partial(find_kept_attempt, self.exited, journal),
            find_lost=partial(find_lost_pids, self.exited, journal),
            kill=kill,
            machine=machine,
        )
        journal.find_recordings = JobRecordings(journal, self.exited, self.batches.active).find
        self.checkpoints.on_charged = self.batches.charges.charge
        self.exited.is_judging_again = self.batches.queries.is_judging_again
        self.remote_calls: Final = RemoteCallManager(
            ledger,
            calls.scheduler,
            persistent,
            metrics.usage,
            charges_energy=calls.has_budget,
            on_charged=self.batches.charges.charge,
            has_charges=self.batches.charges.has_charges,
        )
        self.reservations: Final = ReservationManager(
            engine.economy, self.grants, self.accounts, metrics.usage, self.remote_calls
        )
        self.submissions: Final = SubmissionManager(
            engine,
            compile_queue,
            persistent,
            payers,
            batches=self.batches,
            catalog=catalog,
            resources=self.resources,
            checkpoints=state / CHECKPOINTS_DIR,
            journal=journal,
            sandboxes=self.sandboxes,
            keeper=self.keeper,
            exited=self.exited,
            publish=events.publish,
            respond=self.responder.respond,
        )
        self.ledgers: Final = LedgerService(
            engine,
            persistent,
            payers,
            batches=self.batches,
            remote_calls=self.remote_calls,
            scheduler=calls.scheduler,
            usage=metrics.usage,
            exited=self.exited,
            processes=lambda: self.processes,
            kill=kill,
            publish=channel.put,
        )
        self.keys: Final = ModelKeys(
            engine,
            self.grants,
            self.ledgers,
            exited=self.exited,
            conversations=KeyConversations(persistent.conversations),
            call_logs=journal.calls,
            is_active=self.submissions.is_active,
            publish=events.publish,
        )

        # Jobs after their submission.
        self.vms: Final = VmSuspender(engine, persistent, state)
        self.hidden: Final = HiddenBatches(self.batches.queries, channel, self.storage)
        self.late_usage: Final = LateUsage(
            engine,
            persistent,
            journal,
            state / LATE_USAGE_DIR,
            usage=metrics.usage,
            jobs=JobCorrections(engine, persistent, self.exited),
            tasks=self.batches.charges,
            is_resuming=self.submissions.is_compiling,
        )
        self.queries: Final = JobQueries(
            engine, self.batches, self.exited, self.hidden, self.late_usage
        )
        self.control: Final = JobControl(
            engine,
            persistent,
            queries=self.queries,
            accounts=self.accounts,
            batches=self.batches,
            hidden=self.hidden,
            responder=self.responder,
        )
        self.attempts: Final = ClusterAttempts(
            engine,
            queries=self.queries,
            checkpoints=self.checkpoints,
            ledgers=self.ledgers,
            late_usage=self.late_usage,
            exited=self.exited,
        )
        restarts = JobRestarts(engine, persistent, self.batches.exits, events)
        self.exits: Final = JobExits(
            engine,
            persistent,
            channel,
            shutdown=self.shutdown,
            journal=journal,
            events=events,
            restarts=restarts,
            exited=self.exited,
            checkpoints=self.checkpoints,
            metrics=metrics,
            sandboxes=self.sandboxes,
            keeper=self.keeper,
            vms=self.vms,
            batches=self.batches.exits,
            machine=machine,
            submissions=self.submissions,
            sponsors=self.sponsors,
            rewards=self.rewards,
        )
        self.leftovers: Final = RunLeftovers(engine, self.submissions, kill)

        # The node as a whole.
        self.status: Final = NodeStatus(engine, journal, state, self.storage, self.exits)
        self.sampler: Final = StatusSampler(
            engine, channel, self.storage, self.queries, self.status
        )
        self.idle: Final = IdleTracker(engine, self.accounts, self.vms, self.sampler)
        journal.set_process_table(engine.processes)

    @property
    def processes(self) -> Iterator[ProcessConfig]:
        """Yields the configuration of every batch and running, pending or compiling process."""
        yield from (entry.config for entry in self._engine.processes.current.values())
        yield from self.submissions.processes
        yield from self.vms.preserved
        yield from (template.config for template in self.batches.queries.templates)
