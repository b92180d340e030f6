"""Serves the cluster's requests about the attempts that run on this node.

The node that pays for an attempt reserves a *share* of credits for it, and raises it on request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.core.process_reports import with_sandboxes
from maxwell.engine.core.working_balance import NEEDED_CPU_MS
from maxwell.engine.job_status import process_status
from maxwell.node.rpc import messages
from maxwell.node.storage.usage import final_usage
from maxwell.records.api.daily_usage import Used
from maxwell.records.call_approvals import call_counts
from maxwell.records.model_bill import total, unpaid_credits

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.replication.service import LedgerService
    from maxwell.node.services.job_queries import JobQueries
    from maxwell.node.services.late_usage import LateUsage
    from maxwell.node.services.usage_checkpoints import Checkpoints
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.records.api import models as api


class ClusterAttempts:
    """Extends the leases and reservations of attempts, and reports their usage."""

    def __init__(
        self,
        engine: AuctionEngine,
        *,
        queries: JobQueries,
        checkpoints: Checkpoints,
        ledgers: LedgerService,
        late_usage: LateUsage,
        exited: ExitHistory,
    ) -> None:
        self._engine = engine
        self._queries = queries
        self._checkpoints = checkpoints
        self._ledgers = ledgers
        self._late_usage = late_usage
        self._exited = exited

    def statuses(self) -> list[api.Process]:
        active = self._engine.processes.current.values()
        return [process_status(entry) for entry in active if entry.job.epoch]

    def set_lease(self, lease: messages.Lease) -> None:
        self._engine.processes.lease(lease.epoch, lease.until_ms)
        self._ledgers.lease = lease

    def renew(self, name: str, epoch: int) -> None:
        self._engine.processes.set_lease_epoch(self._queries.require_active(name), epoch)

    def on_replicated(self, pid: int, version: int) -> None:
        """Confirms a usage checkpoint, and releases the calls that waited for it."""
        self._checkpoints.confirm(pid, version)
        self._engine.poll_subsystems()

    def share_credits(self, process: ProcessConfig) -> int:
        """Returns the credits to reserve before a job starts on another node.

        Its full funds save a short job the extensions, but a low power cap cannot spare them.
        A module needs them, because only the node that compiles it knows its fee and its bond.
        """
        economy = self._engine.economy
        is_capped = economy.has_chosen_cap and economy.has_income(process.account)
        if not is_capped or process.module:  # Otherwise reserve a little of the payer's income.
            return process.funds_uj
        source = economy.ledger.dollar_payers.source_of(process.account)
        affordable = min(process.funds_uj, economy.income_mw(source) * NEEDED_CPU_MS)
        return max(self._engine.start_credits(process), affordable)

    def set_reserved(self, request: messages.SetReserved) -> messages.ProcessList:
        entry = self._queries.require_active(request.name)
        if entry.config.reserved_uj is None:
            return messages.ProcessList([])
        entry.job = replace(entry.job, may_reserve_more=request.may_grow)
        reserved_uj = max(entry.config.reserved_uj, request.credits)
        entry.config = replace(entry.config, reserved_uj=reserved_uj)
        status = replace(process_status(entry), paid_credits=_paid_credits(entry))
        return messages.ProcessList([status])

    def payments(self) -> messages.Payments:
        """Returns the credits paid so far by each job that has a reservation."""
        active = self._engine.processes.current.values()
        reserved = (entry for entry in active if entry.config.reserved_uj is not None)
        return messages.Payments({entry.number: _paid_credits(entry) for entry in reserved})

    def usage(self, pid: int, name: str) -> messages.UsageResult:
        """Returns the final usage of an exited attempt, or zero usage if it is unknown."""
        found = self._exited.get(pid)
        if found is None or found.process.name != name:
            return messages.UsageResult(Used())
        record = with_sandboxes(found.total)
        judging = found.process.judging
        return messages.UsageResult(
            final_usage(record),
            unpaid_credits(record.models, record.request_credits),
            call_counts(total(record.models)),
            is_accepted=bool(judging and judging.is_accepted),
            is_final=not self._late_usage.is_awaited(name),
            job_models=found.process.models,
        )


def _paid_credits(entry: ProcessEntry) -> int:
    return entry.bill.paid_credits + entry.sandboxes.bill().paid_credits
