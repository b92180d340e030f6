"""Persists ledger and process state in the state database.

Changes that add credits or complete a request are committed before they are acknowledged, so a
crash never loses acknowledged credits. Other changes are committed once a second. Spending since
the last commit is in shared-memory meters, which survive a daemon crash but not a reboot
(`maxwell.node.storage.shared_memory_counters`).

A change that must be committed before any message is *binding*. The reservation of a model call
can instead be appended to the *redo log*, which is cheaper, and which the next commit replaces.

`save_process` stages a row now. `save_process_later` and `save_calls_later` only note the process
in `_unsaved`, so that many calls cost one row. After the latter, `record_calls` can write a redo
record, as long as no other change to a process or the ledger needs a real commit.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.submission import without_secrets
from maxwell.config.schema import ProcessConfig, RewardConfig
from maxwell.engine.core.exit_facts import decision_for
from maxwell.engine.core.host_kills import command_lacked_memory
from maxwell.engine.core.job import Continuation, Job
from maxwell.engine.core.process_reports import process_record, total_record
from maxwell.engine.job_status import ExitedProcess, exited_process
from maxwell.gateway.shared.conversation_state import ConversationState
from maxwell.market.batch_totals import TotalSpend
from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.market.redo_records import RedoRecord
from maxwell.node.rpc.ledger_messages import Holding
from maxwell.node.storage.checkpoints import PausedVm, judge_continuation, paused_vm_of
from maxwell.node.storage.interrupted_calls import InterruptedCalls
from maxwell.node.storage.old_state import usage_before_old_judge
from maxwell.node.storage.redo_log import RedoLog
from maxwell.node.storage.stored_clock import StoredClock
from maxwell.node.storage.task_store import TaskStore
from maxwell.records.api.models import Process
from maxwell.records.attempts import NO_ATTEMPTS, AttemptHistory
from maxwell.records.call_approvals import CallUsage
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.exit_status import ExitStatus
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.job_usage import NO_SANDBOXES, NO_USAGE, JobUsage, SandboxBill
from maxwell.records.judging import KeptAttempt
from maxwell.records.ledger_types import Lease, LedgerCounters
from maxwell.records.model_bill import CallStep, ModelBill
from maxwell.records.states import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.economy import PayoutHistorySource
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.market.double_entry import BalanceClass, Key
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.backups import RollbackFence
    from maxwell.node.storage.database import Store
    from maxwell.records.call_event import CallEvent

COMMIT_INTERVAL_S: Final = 1.0
"""Interval between commits of running processes' spending."""
KEY_SEPARATOR: Final = "\x1f"
"""Separator between reward name and result key; cannot occur in a name."""
SINGLETON_KEY: Final = "node"
"""The key used in single-row tables."""
_PROCESS_BLOCK_BYTES: Final = 512
"""Lets the figures of a job's model calls grow without changing the size of its row."""


class BootRecord(msgspec.Struct, frozen=True):
    """The record of one daemon boot."""

    boot: int = 0
    """Incremented on every start, to distinguish state from earlier boots."""
    machine: str = ""
    """The Linux boot ID. Shared-memory usage counters are valid only while it is unchanged."""
    last_pid: int = 0


class LeaseRow(msgspec.Struct, frozen=True, array_like=True):
    """A running process's persisted balance and charges.

    Encoded as an array, so new fields must be added at the end.
    """

    number: int
    """The process number that clients see. The row's key is the process's ID in the ledger."""
    place: int
    """Index of the process's usage counters in shared memory."""
    balance: int
    results: int
    lease: Lease
    gpu: GpuBill | None = None
    gpu_owed_uj: int = 0


class ProcessRow(msgspec.Struct, frozen=True):
    """The state needed to resume a process after a daemon restart."""

    config: ProcessConfig
    digest: str
    """Digest of the process's module."""
    admission_credits: int
    folder: Path
    """Base directory for relative paths."""
    restarts: int = 0
    taken_in_s: float = 0.0  # When the job was registered, as Unix time.
    due_s: float = 0.0
    """Earliest start time, as Unix time."""
    is_attached: bool = False
    """Whether a client writes the process's standard input."""
    prior: JobUsage = NO_USAGE
    """The job's usage before its latest restart."""
    models: tuple[ModelBill, ...] = ()
    """Model usage since the latest restart. Unfinished calls count at their maximum cost."""
    replicates_usage: bool = False
    attempts: AttemptHistory = NO_ATTEMPTS
    continuation: Continuation | None = None
    is_moved_vm: bool = False
    """Whether the cluster submitted the process with a checkpoint, which a restart deletes."""
    paused_by: Role | None = None
    """The author of the `maxwell pause` that applies to the job, if any."""
    kill_reason: str | None = None
    """Set if the job was killed, and had not exited yet."""
    paused_vm: PausedVm | None = None
    ports: dict[int, int] = {}
    """The host port that each published port had last."""
    epoch: int = 0
    """The cluster lease of an attempt. After a restart, it runs only if the cluster confirms it."""
    sandboxes: SandboxBill = NO_SANDBOXES
    """Their usage since the latest restart, counted like `models`."""
    usage_before_judge: JobUsage | None = None
    kept: KeptAttempt | None = None
    unjudged_exit: ExitStatus | None = None
    """How the command ended, while its judge waits for the replies to its last model calls."""
    reservations: tuple[CallStep, ...] = ()
    """The unfinished calls in `models`."""
    owner_number: int = 0
    """The process whose `sandboxes` include this one, if any."""

    @property
    def job(self) -> Job:
        """The stored part of the job's record. Rows are flat, and keep their released names."""
        return Job(
            folder=self.folder,
            registered_s=self.taken_in_s,
            restarts=self.restarts,
            attempts=self.attempts,
            prior=self.prior,
            continuation=self.continuation,
            usage_before_judge=self.usage_before_judge or usage_before_old_judge(self),
            kept=self.kept,
            paused_by=self.paused_by,
            kill_reason=self.kill_reason,
            last_ports=self.ports,
            epoch=self.epoch,
            replicates_usage=self.replicates_usage,
        )

    def with_job(self, job: Job) -> ProcessRow:
        return msgspec.structs.replace(
            self,
            folder=job.folder,
            taken_in_s=job.registered_s,
            restarts=job.restarts,
            attempts=job.attempts,
            prior=job.prior,
            continuation=job.continuation,
            usage_before_judge=job.usage_before_judge,
            kept=job.kept,
            paused_by=job.paused_by,
            kill_reason=job.kill_reason,
            ports=job.last_ports,
            epoch=job.epoch,
            replicates_usage=job.replicates_usage,
        )


class AccountRow(msgspec.Struct, frozen=True):
    """A persisted account."""

    number: int
    """The ID by which worker processes identify the account."""
    share_ppm: int
    is_brought: bool = False
    """Whether a submission created the account, so that it is closed when idle."""
    floor_credits: int | None = None
    """Set if it has only a dollar limit: the savings that it leaves in its funding account."""


class GrantRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A grant's payer and holder, keyed by the grant's account name."""

    payer: str
    holder: str
    shares: dict[str, int] = {}
    """The credits of a reservation's unsettled shares, by the suffix that each adds to its ID."""
    floor_credits: int | None = None
    """Set if it has only a dollar limit: the savings that it leaves in its funding account."""

    @property
    def is_reservation(self) -> bool:
        """Whether the grant pays for attempts on other nodes, and so has no token or expiry."""
        return bool(self.shares)


class RemoteCallsRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """The model calls of an attempt on another node, keyed by the ID of its share."""

    payer: str
    batch: str = ""
    version: int = 0
    """The version of the report that last changed the row."""
    used: CallUsage = CallUsage()
    held: Amount = NOTHING  # What its calls in flight and its lease hold of the payer's funds.
    in_flight: int = 0
    lost_day: int | None = None
    """The day on which the calls in flight were charged as unconfirmed, if they were."""
    job: str = ""

    @property
    def charged_microusd(self) -> int:
        return self.used.cost_microusd + (0 if self.lost_day is None else self.held.cost_microusd)


class IdempotencyRecord(msgspec.Struct, frozen=True):
    """The stored result of a submission with an idempotency key."""

    number: int
    """Sequence number, used to evict the oldest records."""
    names: list[str]


class RewardRow(msgspec.Struct, frozen=True):
    """A persisted reward. Options are a JSON string because they may hold large integers."""

    reward: RewardConfig
    options: str
    folder: Path = Path("/")
    """Base directory for the files that the options name."""
    opened_s: float = 0.0
    """When the reward was submitted, as Unix time."""

    @property
    def config(self) -> RewardConfig:
        return msgspec.structs.replace(self.reward, options=json.loads(self.options))


class PersistentState:
    """Writes ledger and process changes to the state database.

    Unless it `keeps_secrets`, it stores jobs and batches without the variables that they need to
    run. That suits a node that never continues them after a restart.

    Attributes:
        clock: the time for all expiry and retention.
        accounts: accounts by name.
        sponsors: the rewards of each submission-created sponsor, by sponsor name.
        endowed: credits given to each sponsor in the node's configuration file, by name.
        processes: processes by number.
        holdings: the version of each replicated ledger, by home.
        adopted: the rows of imported ledgers that no other table stores, by `HOME/KEY`.
    """

    def __init__(self, store: Store, fence: RollbackFence, *, keeps_secrets: bool = True) -> None:
        self.store: Final = store
        self.fence: Final = fence
        self._stored_clock = StoredClock(store, min(store.written_s, fence.written_s))
        self.clock: Final = self._stored_clock.clock
        self.boot_table: Final = store.table("life", BootRecord)
        self.balances: Final = store.table("balances", int)
        self.allowances: Final = store.table("allowances", Allowance)
        self.conversations: Final = store.table("conversations", ConversationState)
        self.daily_spend: Final = store.table("daily_spend", DailySpend)
        self.sums: Final = store.table("sums", LedgerCounters)
        self.leases: Final = store.table("leases", LeaseRow)
        self.accounts: Final = store.table("accounts", AccountRow, is_binding=True)
        self.grants: Final = store.table("grants", GrantRow, is_binding=True)
        self.remote_calls: Final = store.table("remote_calls", RemoteCallsRow, is_binding=True)
        self.interrupted_calls: Final = store.table(
            "interrupted_calls", InterruptedCalls, is_binding=True
        )
        self.revoked: Final = store.table("revoked", int, is_binding=True)
        self.sponsors: Final = store.table("sponsors", list[RewardRow], is_binding=True)
        self.endowed: Final = store.table("endowed", int)
        self.processes: Final = store.table(
            "processes",
            ProcessRow,
            is_binding=True,
            has_secrets=keeps_secrets,
            block_bytes=_PROCESS_BLOCK_BYTES,
        )
        self.batches: Final = store.table(
            "batches", BatchTemplate, is_binding=True, has_secrets=keeps_secrets
        )
        if not keeps_secrets:
            self.processes.stored_form = _without_environment
            self.batches.stored_form = _without_secrets
        self.batch_totals: Final = store.table("batch_totals", TotalSpend)
        self.tasks: Final = TaskStore(store)
        self.batch_cursors: Final = store.table("batch_cursors", BatchCursor, is_binding=True)
        self.batch_active: Final = store.table("batch_active", int, is_binding=True)
        self.batch_results: Final = store.table("batch_results", Process)
        self.results: Final = store.table("results", str)
        self.ended: Final = store.table("ended", ExitedProcess)
        self.ids: Final = store.table("ids", IdempotencyRecord, is_binding=True)
        self.holdings: Final = store.table("holdings", Holding, is_binding=True)
        self.adopted: Final = store.table("adopted", bytes)
        self.redo: Final = RedoLog(store)
        self.call_events: Final[list[CallEvent]] = []
        """The billing steps since the last commit or redo record."""
        self.log_calls: Callable[[], None] = lambda: None
        """Writes the billing steps that the audit log and the call logs lack."""
        self._unrecorded: dict[int, ProcessEntry] = {}
        """The processes for the next redo record."""
        self._may_redo = True
        """Whether redo records can describe all the calls since the last commit."""
        self._is_unsaved_binding = False  # Whether `_unsaved` must be committed before a message.
        self._unsaved: dict[int, tuple[ProcessEntry, RunClock]] = {}  # Staged at the next commit.
        self._written_s = 0.0  # The time of the last commit.
        self._needs_retry = False  # Whether the last commit or redo record has failed.

    def commit_boot(self, boot_record: BootRecord, ledger: Ledger) -> None:
        """Commits the boot record and the recovered ledger together; see `Store.commit`."""
        self._boot, self._ledger = boot_record, ledger
        ledger.daily_limits.restore(self.daily_spend.load())
        ledger.batch_totals.restore(self.batch_totals.load())
        ledger.daily_limits.clock = self.clock.now_s
        self.boot_table[SINGLETON_KEY] = boot_record
        self.fence.advance(boot_record, self.clock.now_s())
        self._stage_ledger()
        self.redo.restart()
        self.store.commit()

    def track(self, process_table: ProcessTable, paid: PayoutHistorySource) -> None:
        self._process_table = process_table
        self._paid = paid

    def save_process(self, entry: ProcessEntry, *, now_ns: int) -> None:
        self._unsaved.pop(entry.number, None)
        job = entry.job
        if entry.exit_status is not None:
            job = msgspec.structs.replace(job, prior=entry.bill.usage)
        self.processes[entry.number] = self._row_of(entry, job, now_ns)

    def save_successor(self, entry: ProcessEntry, job: Job, *, now_ns: int) -> None:
        """Stages, in place of an exited process, one that has yet to start with `job`."""
        self._unsaved.pop(entry.number, None)
        self.processes[entry.number] = self._row_of(entry, job, now_ns)

    def save_for_judge(self, entry: ProcessEntry) -> Job:
        """Stages the judge of a process that has `judge.is_next` set; returns the judge's `Job`."""
        self._unsaved.pop(entry.number, None)
        job = entry.job
        if entry.placed or job.judged_exit is None:  # A judge that has not started stays as it is.
            usage = total_record(process_record(entry), job.earlier_usage)
            state = judge_continuation(entry.config, usage, job.judged_exit or entry.exit_status)
            state = msgspec.structs.replace(state, lacked_memory=command_lacked_memory(entry))
            job = job.for_judge(entry.bill.usage, state)
        row = self._row_of(entry, job, entry.seen_ns)
        row = msgspec.structs.replace(row, is_attached=False, paused_vm=None)
        self.processes[entry.number] = row
        return job

    def _row_of(self, entry: ProcessEntry, job: Job, now_ns: int) -> ProcessRow:
        config = entry.config
        if (wait_ns := config.start_after_ns - now_ns) > 0:
            config = msgspec.structs.replace(config, start_after_ns=wait_ns)
        calls = entry.calls if entry.exit_status is None else None
        row = ProcessRow(
            config=config,
            digest=entry.admitted.digest,
            admission_credits=entry.admitted.admission_credits,
            folder=job.folder,
            due_s=self.store.clock.wall_s() + wait_ns / 1e9 if wait_ns > 0 else 0.0,
            is_attached=entry.is_attached,
            models=entry.bill.worst_case if entry.exit_status is None else (),
            reservations=() if calls is None else tuple(calls.reservations()),
            owner_number=0 if entry.owner is None else entry.owner.number,
            sandboxes=NO_SANDBOXES
            if entry.exit_status
            else entry.sandboxes.bill(is_worst_case=True),
            unjudged_exit=entry.judge.unjudged_exit if entry.exit_status is None else None,
            is_moved_vm=bool(job.epoch and entry.vm and entry.vm.checkpoint),
            paused_vm=paused_vm_of(entry, now_ns, self.store.clock.wall_s()),
        )
        return row.with_job(job)

    def save_process_later(
        self, entry: ProcessEntry, clock: RunClock, *, is_binding: bool = True
    ) -> None:
        """Includes a running process, as it is by then, in the next commit, but causes none."""
        self._unsaved[entry.number] = entry, clock
        self._is_unsaved_binding |= is_binding
        self._may_redo = False

    def save_calls_later(self, entry: ProcessEntry, clock: RunClock) -> None:
        """Like `save_process_later`, for a change that a `RedoRecord` describes in full."""
        self._unsaved[entry.number] = entry, clock
        self._unrecorded[entry.number] = entry

    def record_calls(self) -> bool:
        """Makes the changes of `save_calls_later` durable; returns False if that takes a commit."""
        if not self._may_redo or self.needs_commit:
            return False
        if self._unrecorded:
            bills = {
                number: (entry.bill.models, entry.calls.reservations() if entry.calls else [])
                for number, entry in self._unrecorded.items()
            }
            record = RedoRecord(bills, *self._stage_dollar_limits(), self.call_events)
            self._needs_retry = not self.redo.append(record)
            self._unrecorded.clear()
            self.call_events.clear()
        return not self._needs_retry

    def prepare_messages(self) -> bool:
        """Stores the calls of which clients may now learn; returns False if that takes a commit."""
        if self._is_unsaved_binding and self._unsaved:
            return False
        if self._unrecorded and not self.record_calls():
            return False
        self.log_calls()
        return True

    @property
    def needs_commit(self) -> bool:
        """Whether a commit must precede any message."""
        return self._needs_retry or self.store.is_binding or self._ledger.is_binding

    def delete_process(self, entry: ProcessEntry) -> None:
        self._unsaved.pop(entry.number, None)
        del self.processes[entry.number]

    def commit_if_due(self, *, force: bool = False) -> None:
        """Commits changes that are due. Call before the engine sends any message.

        Raises:
            NodeError: see `Store.commit`.
        """
        now_s = self.store.clock.monotonic_s()
        if not (force or self.needs_commit or now_s - self._written_s >= COMMIT_INTERVAL_S):
            return
        self._needs_retry = True
        self._stage_changes()
        if self.store.is_changed:
            self.fence.advance(self._boot, self.clock.now_s())
        self.store.commit()
        self._needs_retry, self._written_s = False, now_s

    def _stage_ledger(self) -> None:
        changes = self._ledger.take_changes()
        if changes:
            self.sums[SINGLETON_KEY] = self._ledger.sums
        for key, balance in changes.items():
            kind, name = key
            if kind == "lease":
                self._stage_lease(int(name), balance)
            elif balance is None:
                del self.balances[balance_name(key)]
            else:
                self.balances[balance_name(key)] = balance
        if step_s := self._stored_clock.stage():
            self._ledger.grants.follow_step(step_s)
            self._ledger.daily_limits.follow_step(step_s)
        self.allowances.apply(self._ledger.grants.take_changes())
        self._stage_dollar_limits()

    def _stage_changes(self) -> None:
        for entry, clock in list(self._unsaved.values()):
            self.save_process(entry, now_ns=clock.elapsed_ns)
        self._is_unsaved_binding, self._may_redo = False, True
        self.log_calls()
        self._unrecorded.clear()
        self.call_events.clear()
        if self.redo.used_bytes:
            self.redo.restart()
        self._stage_ledger()
        for entry in self._process_table.unreaped:
            # A paid call commits before exits are reaped. Without a lease, a row looks unstarted.
            if entry.judge.is_next:
                self.save_for_judge(entry)
            elif _is_final_exit(entry):
                self.ended[entry.number] = exited_process(entry)
                self.delete_process(entry)
        if self._process_table.last_pid != self._boot.last_pid:
            self._boot = msgspec.structs.replace(self._boot, last_pid=self._process_table.last_pid)
            self.boot_table[SINGLETON_KEY] = self._boot
        for reward, memory in self._paid.memories():
            news = memory.take_news().items()
            self.results.apply({f"{reward}{KEY_SEPARATOR}{key}": value for key, value in news})

    def _stage_dollar_limits(
        self,
    ) -> tuple[dict[str, DailySpend | None], dict[str, TotalSpend | None]]:
        """Stages and returns the changes to daily spending and to batches' totals."""
        self.daily_spend.apply(daily := self._ledger.daily_limits.take_changes())
        self.batch_totals.apply(totals := self._ledger.batch_totals.take_changes())
        return daily, totals

    def _stage_lease(self, pid: int, balance: int | None) -> None:
        lease = self._ledger.open_lease(pid)
        entry = None if lease is None else self._process_table.known.get(pid)
        if balance is None or lease is None or entry is None:
            del self.leases[pid]
            return
        gpu = None if entry.gpu is None else entry.gpu.bill
        self.leases[pid] = LeaseRow(
            entry.number,
            entry.slot_index,
            balance,
            entry.earnings.results,
            lease,
            gpu,
            entry.bill.gpu_owed_uj,
        )


def _without_environment(row: ProcessRow) -> ProcessRow:
    """Keeps only PATH, with which the next boot finds the program of a job that it has to end."""
    env = tuple(pair for pair in row.config.env if pair[0] == "PATH")
    config = msgspec.structs.replace(row.config, env=env, guest_env=())
    return msgspec.structs.replace(row, config=config)


def _without_secrets(template: BatchTemplate) -> BatchTemplate:
    """Keeps the other variables, on which the search for the batch's code depends."""
    env = tuple(without_secrets(dict(template.config.env)).items())
    config = msgspec.structs.replace(template.config, env=env, guest_env=())
    return msgspec.structs.replace(template, config=config)


def balance_name(key: Key) -> str:
    return f"{key[0]}:{key[1]}"


def balance_key(name: str) -> Key:
    kind, _, rest = name.partition(":")
    return cast("BalanceClass", kind), rest


def _is_final_exit(entry: ProcessEntry) -> bool:
    """Returns whether neither a restart nor the next boot continues an exited job."""
    assert entry.exit_status is not None
    if entry.exit_status.cause == "node_shutdown":
        return False  # A VM or a sandbox may have been stored.
    return decision_for(entry) != "restart"
