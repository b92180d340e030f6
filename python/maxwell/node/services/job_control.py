"""Applies the requests that change an active job: kill, pause, fund, limit, bid and stdin."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.job_status import process_status
from maxwell.errors import ConfigError, InsufficientEnergy, NodeError
from maxwell.node.rpc import messages
from maxwell.node.services.batches.queries import finished_error
from maxwell.node.services.job_limits import allow
from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import ExitStatus
from maxwell.records.limit_pairs import UNLIMITED_UJ
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.accounts import AccountManager
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.hidden_batches import HiddenBatches
    from maxwell.node.services.job_queries import JobQueries
    from maxwell.node.services.responder import Responder
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api import models as api

BID_REASONS_MAX: Final = 10


def kill_without_restart(
    engine: AuctionEngine, persistent: PersistentState, entry: ProcessEntry, status: ExitStatus
) -> None:
    """Kills a process, and records that its restart policy no longer applies."""
    # For its other reasons to stop an attempt, the cluster decides what follows.
    if entry.exit_status is None and (status.cause == "kill_requested" or not entry.job.epoch):
        entry.job = replace(entry.job, kill_reason=status.reason or "")
        persistent.save_process(entry, now_ns=engine.clock.elapsed_ns)
    engine.placement.kill(entry.name, status)
    engine.placement.apply_kills()


class JobControl:
    """Changes active jobs and batches on behalf of clients."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        *,
        queries: JobQueries,
        accounts: AccountManager,
        batches: BatchServices,
        hidden: HiddenBatches,
        responder: Responder,
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._queries = queries
        self._accounts = accounts
        self._batches = batches
        self._hidden = hidden
        self._responder = responder

    def kill(self, operation: messages.Kill) -> messages.ProcessList:
        """Kills a job, or cancels a batch."""
        name = operation.name
        self._hidden.require_visible(name)
        if self._batches.queries.is_active(name):
            is_portable = self._batches.queries.is_portable(name)
            self._batches.control.cancel(
                name, Cancellation("killed", operation.reason, operation.cause)
            )
            return messages.ProcessList([self._queries.find(name)], is_cluster_batch=is_portable)
        status = ExitStatus("killed", operation.cause, operation.reason)
        entry = self._queries.require_active(name)
        kill_without_restart(self._engine, self._persistent, entry, status)
        return messages.ProcessList([self._queries.find(name)])

    def pause_or_resume(self, number: int, operation: messages.Pause | messages.Resume) -> None:
        """Begins the change, and responds to request `number` once it has taken effect."""
        batch = self._batches.queries.find(operation.name)
        if batch is not None and batch.batch:
            self._responder.respond(number, self._pause_or_resume_batch(batch, operation))
            return
        entry = self._queries.require_job(operation.name)
        action = "pause" if isinstance(operation, messages.Pause) else "resume"
        on_done = partial(self._responder.respond_with_status, number, entry)
        self._engine.pauses.request(entry, action, on_done, operation.role)

    def _pause_or_resume_batch(
        self, batch: api.Process, operation: messages.Pause | messages.Resume
    ) -> messages.ProcessList:
        name = batch.name
        self._hidden.require_visible(name)
        is_portable = self._batches.queries.is_portable(name)
        if isinstance(operation, messages.Resume):
            self._batches.control.unpause(name, operation.role)
        elif batch.outcome is None or batch.paused_by_user:
            self._batches.control.pause(batch, operation.role)
        else:
            raise finished_error(name)
        return messages.ProcessList([self._queries.find(name)], is_cluster_batch=is_portable)

    def fund(self, name: str, credits: int) -> api.Process:
        """Adds credits from a job's account to its budget."""
        entry = self._queries.require_job(name)
        account = entry.config.account
        if not entry.placed:
            raise ConfigError(
                f"cannot fund process {name!r}: it has not started yet",
                hint="try again once it has started",
            )
        self._engine.settle(entry)
        ledger = self._engine.economy.ledger
        room = entry.funds.headroom(ledger)
        if room is not None and credits > room:
            raise InsufficientEnergy(
                f"cannot add {format_energy(credits)} to process {name!r}: its --energy-max "
                f"allows only {format_energy(max(0, room))} more",
                hint="add less energy, or submit the job again with a higher --energy-max",
            )
        if advance := self._accounts.advance(entry.config, entry.funds.balance(ledger), credits):
            ledger.lease(entry.pid, account, advance)
        self._engine.fund(entry, advance)
        if room is None and entry.config.funding.budget_uj is not None:
            budget_uj = min(entry.config.funding.budget_uj + credits, UNLIMITED_UJ)
            entry.config = replace(entry.config, default_budget_uj=budget_uj)
        # The cell's counters include the new credits only from the next epoch.
        unavailable = entry.funds.parked_credits + (0 if entry.slot is None else entry.slot.bond)
        balance = max(0, ledger.lease_balance(entry.pid) - unavailable)
        status = process_status(entry)
        left_ms = None
        if status.bankrupt_in_ms and status.balance_credits and not status.paused:
            left_ms = status.bankrupt_in_ms * balance // status.balance_credits
        return replace(status, balance_credits=balance, bankrupt_in_ms=left_ms)

    def allow(self, operation: messages.Allow) -> messages.ProcessList:
        """Raises the dollar limit of a job or a batch, or ends a job's pause in a loop."""
        is_portable = self._batches.queries.is_portable(operation.name)
        limit = operation.spend_max_microusd
        if (
            self._batches.queries.is_active(operation.name)
            and limit is not None
            and not operation.resume
        ):
            status = self._batches.control.raise_total(operation.name, limit)
            return messages.ProcessList([status], is_cluster_batch=is_portable)
        entry = self._queries.require_job(operation.name)
        has_grant = entry.config.account in self._engine.economy.ledger.grants
        allow(entry, operation, has_grant=has_grant)
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        self._engine.wake(entry)
        return messages.ProcessList([process_status(entry)], is_cluster_batch=is_portable)

    def rebid(self, operation: messages.Rebid) -> messages.Result:
        entry = self._queries.require_active(operation.name)
        entry.rebid(bid_ppm=operation.bid_ppm, urgency_millis=operation.urgency_millis)
        if operation.reason:
            reasons = (*entry.job.bid_reasons, operation.reason)
            entry.job = replace(entry.job, bid_reasons=reasons[-BID_REASONS_MAX:])
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        config = entry.config
        self._engine.send(
            entry,
            {
                "op": "bid",
                "pid": entry.pid,
                "bid_ppm": config.bid_ppm,
                "urgency_millis": config.urgency_millis,
            },
        )
        return messages.ProcessList([process_status(entry)])

    def write_stdin(self, number: int, operation: messages.WriteStdin) -> messages.Result | None:
        """Forwards input to a job. Returns None if the response must wait for the job to read."""
        inputs = self._engine.inputs
        assert inputs is not None, "the daemon requires stdin forwarding"
        entry = self._queries.require_active(operation.name)
        if entry.job.judged_exit is not None:
            raise NodeError(
                f"the command of {operation.name!r} has exited, and its judge takes no input",
                code="MX2002",
            )
        can_continue = inputs.write(
            entry, operation.data, is_last=operation.is_last, request_number=number
        )
        if can_continue is None:
            raise ConfigError(f"process {operation.name!r} was not submitted with stdin attached")
        return messages.Done() if can_continue else None

    def acknowledge_stdin(self) -> None:
        """Responds to the deferred writes whose jobs can take more input."""
        if self._engine.inputs is not None:
            for number in self._engine.inputs.take_unblocked():
                self._responder.respond(number, messages.Done())
