"""Calls a node's services in order: at boot, at each step, after each epoch and at shutdown."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.market.grants.token import PREFIX
from maxwell.node.rpc import ledger_messages, messages
from maxwell.node.services.accounts import start_minting
from maxwell.node.services.request_dispatcher import RequestDispatcher
from maxwell.records.exit_status import NODE_SHUTDOWN

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.services.node_services import NodeServices
    from maxwell.node.storage.recovery import RecoveryResult


class NodeLifecycle:
    """Drives the services on behalf of the event loop."""

    def __init__(
        self,
        engine: AuctionEngine,
        journal: DaemonJournal,
        channel: RpcChannel[messages.RpcRequest],
        services: NodeServices,
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._channel = channel
        self._services = services
        self._dispatcher = RequestDispatcher(engine, services)

    def resume(self, recovered: RecoveryResult) -> None:
        """Continues the jobs and batches that the previous boot left unfinished."""
        services, waiting = self._services, recovered.waiting
        start_minting(self._engine)
        configs = [row.config for row in (*waiting.values(), *services.batches.queries.templates)]
        services.resources.restore_models(configs)
        services.sponsors.restore(configs, recovered.previous_pids)
        resumed = {row.config.name for row in waiting.values()}
        lost = {
            name: services.exited.recent[number].process
            for name, number in services.exited.recent_names.items()
            if number in recovered.previous_pids or name not in resumed
        }
        services.batches.exits.recover(resumed, lost)
        services.submissions.resume(waiting, recovered.previous_pids)

    def poll(self) -> None:
        """Handles pending requests and compile results, and publishes process events."""
        services = self._services
        services.group_kill_guard.poll()
        services.storage.poll()
        self._dispatcher.handle(self._channel.take())
        services.grants.poll()
        services.remote_calls.poll()
        services.submissions.poll()
        services.leftovers.poll()
        if not services.shutdown.has_begun:
            services.sandboxes.poll()
            services.keeper.poll()
        self._dispatcher.retry_awaiting_admission()
        if self._journal.vm_progress and not services.submissions.is_preparing_vm:
            self._journal.vm_progress = ""
        services.control.acknowledge_stdin()
        services.exits.publish_and_reap()
        if not services.shutdown.has_begun:  # The rows of stopped jobs wait for the next boot.
            services.late_usage.poll()
        is_moving = services.ledgers.is_moving(ledger_messages.OWN)
        services.batches.gate.daily_dollars.poll()
        services.batches.starts.poll(may_start=not (services.storage.problem or is_moving))
        if not services.shutdown.has_begun:  # The next boot needs the models of resumed jobs.
            services.resources.remove_unused_models(services.submissions.is_active)

    def epoch(self) -> None:
        """Runs the periodic tasks at the end of each epoch."""
        services = self._services
        services.exits.publish_and_reap()
        if not services.shutdown.has_begun:
            services.sandboxes.owners.poll()
        services.checkpoints.epoch()
        # The next boot takes the balances of preserved VMs from the accounts again.
        if not services.vms.preserved:
            services.accounts.expire_income()
        services.accounts.close_unused(services.processes)
        services.metrics.sample()
        services.sampler.send_if_due()

    def release_ended_grants(self) -> set[str]:
        """Drops the task lists of grants that have ended since the last call; returns their IDs."""
        if ended := self._services.grants.take_ended():
            self._services.batches.archive.forget_task_lists(ended)
            self._services.keys.conversations.forget_grants(ended)
        return {name.removeprefix(PREFIX) for name in ended}

    def on_api_restart(self) -> None:
        """Stops serving the clients of an API process that has died."""
        self._services.call_reports.on_api_restart()
        self._services.sampler.has_subscribers = False
        self._services.events.has_subscribers = False
        self._services.keys.driver.end_deliveries()

    def drain(self) -> None:
        """Rejects new work, asks commands to shut down gracefully, and writes VMs to disk."""
        self._services.shutdown.has_begun = True
        self._engine.placement.is_draining = True
        for entry in list(self._engine.processes.current.values()):
            is_preserved = self._services.vms.preserve(entry)
            if not is_preserved and entry.capabilities.graceful_stop and entry.placed:
                self._engine.placement.kill(entry.name, NODE_SHUTDOWN)
        self._engine.placement.apply_kills()
        keys = self._services.keys
        if keys.has_forwarded_calls:  # Their replies come from other nodes.
            keys.driver.await_forwarded_calls()
        if keys.driver.is_delivering:
            self._channel.put(messages.DeliverReplies(), force=True)

    def close(self) -> None:
        """Publishes the exits of processes that stopped with the daemon, and stops verifiers."""
        services = self._services
        services.shutdown.has_begun = True
        services.exits.publish_and_reap()
        services.resources.close()
        services.exited.close()
