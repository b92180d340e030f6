"""Write-ahead persistence of job usage, so that lifetime limits survive a crash.

A model call is sent only after its reservation is on the node's disk and, for a job that
another node may restart, in the cluster store. After a crash, the job restarts from that usage. If
this node has a cluster job's account, the call also waits until its ledger is replicated.

The stored reservation covers the call's cost, so its settlement needs no commit of its own. It is
part of the next one, at the latest when the epoch ends or a client is told anything.

A job whose account is on another node gets a *lease* from there: an amount that it may spend
without asking. The cluster's copy includes the unused lease, so calls within it need no write.
A task without limits of its own rarely needs that copy, because its account's ledger has its bill.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.subsystem_interface import UsageStore
from maxwell.gateway.shared.billing_ipc import ObjectOwner
from maxwell.market.grants.token import grant_of
from maxwell.node.rpc.messages import Checkpoint
from maxwell.node.services.reservations import HOLDER
from maxwell.records.api.state_dir import OWNERS_FILE, SOCKET_FILE
from maxwell.records.call_approvals import CallUsage, call_usage
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import ModelBill, total
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.job_usage import JobUsage

INTERVAL_NS: Final = 4_000_000_000
"""Interval for retries, and for checkpoints of CPU usage under `energy_max`."""
TOKENS_INTERVAL_NS: Final = 300_000_000_000
"""Interval for the checkpoints of a task whose account's ledger has its bill."""
UNREPORTED_S: Final = 30
"""Upper bound on the CPU time that a job can use after its last checkpoint.

The sum of `INTERVAL_NS`, the 20 s for which a disconnected node keeps running its jobs, and a
margin.
"""


@dataclass
class _Replica:
    """The versions of a process's *checkpoints*, the copies of its usage in the cluster."""

    sent: int = 0
    required: int = 0  # Its calls wait until `confirmed` has reached this.
    confirmed: int = 0
    due_ns: int = 0  # When `epoch` may send the next one.
    covered: Amount = NOTHING
    """The model usage in the latest checkpoint."""


class Checkpoints(UsageStore):
    """Persists usage in the node's database and replicates it to the cluster.

    Args:
        send: passes a checkpoint to the API process, which writes it to the cluster store.

    Attributes:
        is_member: whether the node is in a cluster, which keeps its daily usage if it is lost.
        on_charged: see `TaskCharges.charge`.
        unused_lease: see `PayerReports.unused_lease`.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        send: Callable[[Checkpoint], object],
        usage: UsageTracker,
        state: Path,
    ) -> None:
        self._state = state.absolute()
        self.is_member = False
        self.on_charged: Callable[[str, str, str, CallUsage], None] = lambda _b, _j, _a, _u: None
        self.unused_lease: Callable[[int], Amount | None] = lambda _job: None
        self._usage = usage
        self._engine = engine
        self._persistent = persistent
        self._send = send
        self._replicas: dict[int, _Replica] = {}

    def save(self, entry: ProcessEntry, *, is_reservation: bool, is_refund: bool = False) -> None:
        """Records the usage of a process, including the reservations of its calls in flight.

        `is_reservation` means that a call is about to be sent, and `is_refund` that one has ended
        within its reservation. The usage goes to the task's charges, then to this node's database,
        and last to the cluster, unless a lease already covers it there. Only a reservation makes
        its call wait for these copies, in `is_committed`, and only if the process `_is_limited`.
        """
        if (job := entry.owner) is not None and job.exit_status is None:  # It is a job's sandbox.
            self.save(job, is_reservation=is_reservation, is_refund=is_refund)
        if (batch := entry.config.cluster_batch) and not entry.config.home_node:
            bill = total(entry.bill.worst_case + entry.sandboxes.bill(is_worst_case=True).models)
            self.on_charged(batch, entry.name, str(entry.number), call_usage(bill))
        is_limited = self._is_limited(entry)
        if is_reservation and not is_limited:  # The next commit counts it as daily spending.
            self._persistent.save_process_later(entry, self._engine.clock, is_binding=False)
            self._engine.journal.flush()
            return
        # From cheapest to dearest: the redo log, a commit once `is_committed` or a message to a
        # client needs one, and a commit before any further message.
        if (is_reservation or is_refund) and is_limited and self._fits_redo_log(entry):
            self._persistent.save_calls_later(entry, self._engine.clock)
        elif is_reservation or (is_refund and is_limited):
            self._persistent.save_process_later(entry, self._engine.clock)
        else:
            self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        if self.is_member and not is_reservation:
            self._usage.count([entry])
        if entry.job.replicates_usage or entry.job.epoch:
            # A call awaits the cluster's copy, unless the paying node stores its task's charges.
            is_stored_by_payer = entry.config.home_account and entry.config.cluster_batch
            is_awaited = entry.job.replicates_usage or not is_stored_by_payer
            replica = self._replicas.get(entry.number)
            if replica is None or not self._is_covered(entry, replica):
                self._replicate(entry, is_required=is_reservation and is_awaited)
            elif is_reservation and is_awaited:  # The checkpoint that covers it may be unconfirmed.
                replica.required = replica.sent

    def on_lease(self, job: ProcessEntry) -> None:
        """Replicates the usage of a job whose lease has changed."""
        if (replica := self._replicas.get(job.number)) is None or job.exit_status is not None:
            return
        if _is_billed_by_ledger(job) and self._is_covered(job, replica):
            return
        unused = self.unused_lease(job.number)
        if unused is None or _model_usage(job.bill.worst_usage) + unused != replica.covered:
            self._replicate(job)

    def _is_covered(self, entry: ProcessEntry, replica: _Replica) -> bool:
        """Returns whether the cluster already counts a job's calls, as part of a lease."""
        if self.unused_lease(entry.number) is None:
            return False
        if _is_billed_by_ledger(entry):
            return self._engine.clock.elapsed_ns < replica.due_ns + TOKENS_INTERVAL_NS
        return _model_usage(entry.bill.worst_usage).beyond(replica.covered) == NOTHING

    def object_owner(self, config: ProcessConfig) -> ObjectOwner | None:
        """Returns the owner of the objects, such as files, that a job stores at a provider.

        That is the holder's name, across its grants, or the grant if the holder is unnamed. The
        operator's `spend_limit` blocks, whose holders are `python-PID`, count as one.
        """
        is_local = not (config.is_key or config.is_tenant)
        if is_local and config.holder == HOLDER:
            return None
        holder = re.sub(r"^python-\d+$", "python-0", config.holder)
        return ObjectOwner(
            file=str(self._state / OWNERS_FILE),
            holder=grant_of(config.account) if holder == "anybody" else holder,
            node_socket=str(self._state / SOCKET_FILE) if self.is_member and not is_local else "",
            is_operator=holder == "python-0",
            is_local=is_local,
        )

    def is_committed(self, entry: ProcessEntry) -> bool:
        """Returns whether the latest model call's reservation is stored or does not need storing.

        Commits the database if needed. Replicated usage must also be confirmed by the cluster.
        """
        replica = self._replicas.get((entry.owner or entry).number)
        if replica is not None and replica.confirmed < replica.required:
            return False
        if not self._is_limited(entry):
            return True
        is_recorded = self._fits_redo_log(entry) and self._persistent.record_calls()
        return is_recorded or self._engine.commit()

    def _fits_redo_log(self, entry: ProcessEntry) -> bool:
        """Returns whether a process's calls move no credits, and change no grant or replica."""
        config, calls = entry.config, entry.calls
        if self.is_member or calls is None or config.sandbox or entry.sandboxes.active:
            return False
        if (
            calls.energy.is_paid
            or config.energy_max_uj is not None
            or entry.bill.host_premium_credits
        ):
            return False
        return config.account not in self._engine.economy.ledger.grants

    def before_start(self, config: ProcessConfig, prior: JobUsage) -> JobUsage:
        """Returns the usage that the cluster must store before a process is submitted."""
        max_uj = self._engine.model.core_power_mw * 1_000 * UNREPORTED_S
        return prior.plus(_affordable_uj(config, max_uj, config.funds_uj, prior), ())

    def start(self, entry: ProcessEntry) -> None:
        """Sends a newly started process's usage to the cluster, if it is replicated."""
        if entry.job.replicates_usage and entry.exit_status is None:
            self._replicate(entry)

    def confirm(self, number: int, version: int) -> None:
        """Records that the cluster has stored a checkpoint."""
        if (replica := self._replicas.get(number)) is not None:
            replica.confirmed = max(replica.confirmed, version)

    def epoch(self) -> None:
        """Resends unconfirmed checkpoints and sends new checkpoints for jobs with `energy_max`."""
        for number, replica in self._replicas.items():
            entry = self._engine.processes.by_number[number]
            is_metered = entry.job.replicates_usage and entry.config.energy_max_uj is not None
            is_stale = replica.confirmed < replica.sent or is_metered
            if is_stale and self._engine.clock.elapsed_ns >= replica.due_ns:
                self._replicate(entry)

    def forget(self, entry: ProcessEntry) -> None:
        self._replicas.pop(entry.number, None)

    def _replicate(self, entry: ProcessEntry, *, is_required: bool = False) -> None:
        """Sends a checkpoint with the worst case, in which any unused lease counts as spent."""
        first = bool(entry.job.judged_exit) << 31  # A judge's versions must exceed its command's.
        replica = self._replicas.setdefault(entry.number, _Replica(first))
        replica.sent += 1
        replica.due_ns = self._engine.clock.elapsed_ns + INTERVAL_NS
        usage = entry.bill.worst_usage.plus(self._unreported_uj(entry), ())
        if usage.models and (unused := self.unused_lease(entry.number) or NOTHING) != NOTHING:
            main = max(usage.models, key=lambda bill: bill.cost_microusd)
            lease = ModelBill(
                provider=main.provider,
                model=main.model,
                energy_uj=unused.energy_uj,
                cost_microusd=unused.cost_microusd,
                unconfirmed_uj=unused.energy_uj,
                unconfirmed_microusd=unused.cost_microusd,
                reserve_charged=int(not main.reserve_charged),
            )
            usage = usage.plus(0, (lease,)).with_errors_of(usage)
        replica.covered = _model_usage(usage)
        if is_required:
            replica.required = replica.sent
        awaits_ledger = replica.confirmed < replica.required and not entry.config.home_account
        self._send(Checkpoint(entry.name, entry.number, replica.sent, usage, awaits_ledger))

    def _unreported_uj(self, entry: ProcessEntry) -> int:
        """Returns the most energy the process could pay for after its last checkpoint."""
        config = entry.config
        if config.energy_max_uj is None or not entry.job.replicates_usage:
            return 0
        price_ppm = max(PPM, 0 if entry.slot is None else entry.slot.price_ppm)
        max_uj = self._engine.model.core_power_mw * 1_000 * UNREPORTED_S * price_ppm // PPM
        if entry.gpu is not None:
            max_uj += entry.gpu.limit_mw * 1_000 * UNREPORTED_S
        usage = entry.bill.worst_usage
        ledger, balance = self._engine.economy.ledger, entry.funds.full_credits
        if entry.placed:  # A job can be paused before it is funded.
            balance = ledger.statement(entry.pid).balance
        return _affordable_uj(config, max_uj, balance, usage)

    def _is_limited(self, entry: ProcessEntry) -> bool:
        """Returns whether the process's model calls count against a limit, budget or grant."""
        entry = entry.owner or entry
        config, ledger = entry.config, self._engine.economy.ledger
        is_paid = entry.calls is not None and entry.calls.energy.is_paid
        is_limited = config.has_lifetime_limit or ledger.has_daily_limit(config.account)
        return is_paid or is_limited or config.account in ledger.grants or bool(entry.job.epoch)


def _is_billed_by_ledger(entry: ProcessEntry) -> bool:
    """Returns whether a job is a cluster's task without a limit that a restart must carry over."""
    config = entry.config
    has_spend_max = config.spend_max_microusd not in (None, entry.call_status.remote_total_microusd)
    has_limit = has_spend_max or config.energy_max_uj is not None
    return bool(config.cluster_batch) and not (has_limit and entry.job.replicates_usage)


def _model_usage(usage: JobUsage) -> Amount:
    return sum((Amount(bill.energy_uj, bill.cost_microusd) for bill in usage.models), NOTHING)


def _affordable_uj(config: ProcessConfig, energy_uj: int, balance: int, usage: JobUsage) -> int:
    """Returns the part of `energy_uj` that a process's funds and `energy_max` still allow."""
    if not config.funding.is_refilled:
        energy_uj = min(energy_uj, balance)
    return max(0, min(energy_uj, (config.energy_max_uj or 0) - usage.used_uj))
