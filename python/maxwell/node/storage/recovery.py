"""Crash recovery: restores the ledger and the processes of the previous boot.

A lease is the ledger's record of a process's funds. A meter is the process's usage counters in
shared memory.

Recovery computes the final charges of each open lease from the process's meter, which is accurate
to one CPU time slice. A command also pays for the CPU time that Linux counted after that. After a
power failure there are no meters, so the charges last recorded in the ledger are used. External
operations in flight, such as model calls, are charged in full; see also `interrupted_calls`.
Recovery commits in one transaction with the new boot number, so it is safe to interrupt.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, NamedTuple, cast

from msgspec.structs import replace

from maxwell.engine.core.exit_facts import job_facts
from maxwell.engine.core.gap_billing import GapBill, bill_gap
from maxwell.engine.core.gpu_charges import GpuCharges
from maxwell.engine.core.judged_exits import apply_judge
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.drivers.process.crash_records import collect_usage, record_prefix
from maxwell.engine.drivers.process.state_machine import start_failure
from maxwell.engine.drivers.vm.results import crash_warning, crashed_disks
from maxwell.engine.job_status import exited_process
from maxwell.engine.subsystems.receipts import (
    credits_section,
    erasure_section,
    gpu_section,
    usage_section,
)
from maxwell.errors import InternalError, MaxwellError, NodeError
from maxwell.market.ledger import Ledger
from maxwell.market.receipts.fields import (
    COMPONENTS,
    CREDITS,
    ENERGY,
    ERASURE,
    GPU,
    METERS,
    PRICES,
    REPLIES,
)
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR, give_to_cluster, judge_continuation
from maxwell.node.storage.state import SINGLETON_KEY, BootRecord, balance_key
from maxwell.records.exit_policy import NODE_LOST, after_exit
from maxwell.records.exit_status import NODE_CRASH, ExitStatus
from maxwell.records.job_usage import JobUsage
from maxwell.records.ledger_types import LedgerCounters
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell._native import Slot, Slots
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.job_status import ExitedProcess
    from maxwell.market.receipts.fields import Field
    from maxwell.market.receipts.receipt import Receipt
    from maxwell.node.storage.checkpoints import PausedVm
    from maxwell.node.storage.shared_memory_counters import MeterFiles
    from maxwell.node.storage.state import LeaseRow, PersistentState, ProcessRow
    from maxwell.records.exit_policy import Decision
    from maxwell.records.ledger_types import ProcessStatement
    from maxwell.records.model_bill import CallStep
    from maxwell.records.run_metrics import ProcessRecord

    ReceiptValues = Mapping[int, int | str]


class LostProcess(NamedTuple):
    """A process that was running when the daemon crashed."""

    number: int
    pid: int
    exited: ExitedProcess
    statement: ProcessStatement
    slot: Slot | None
    """The process's shared-memory usage counters; None after a power failure."""
    config: ProcessConfig
    gap: GapBill | None
    """A command's charge for its CPU time after the last bill. `slot` includes it."""
    reservations: tuple[CallStep, ...]
    """Its model calls that were in flight."""
    reserved_credits: int
    """The credits that recovery has charged for those calls."""
    owner_number: int
    """The process whose sandbox it was, or 0."""


class RecoveryResult(NamedTuple):
    """The state recovered from the previous boot."""

    boot_record: BootRecord
    ledger: Ledger
    lost: list[LostProcess]
    waiting: dict[int, ProcessRow]
    """Pending and restartable processes to resubmit, by their previous number."""
    previous_pids: dict[int, int]
    """Previous PIDs of the processes in `waiting` that were running, by the same key."""
    warnings: list[str]


class _ModuleMetadata(NamedTuple):
    """Stored metadata that stands in for a module that is not loaded."""

    digest: str
    admission_credits: int


def recover(persistent: PersistentState, meters: MeterFiles, state: Path) -> RecoveryResult:
    """Restores the ledger and settles the charges of the previous boot's processes.

    The changes stay in memory until `commit_boot` persists them. `leases` are the processes that
    were running, by ledger `pid`. `rows` include the unstarted ones, by their public `number`.

    Raises:
        NodeError: MX2008 if the database is unreadable or the ledger does not balance.
    """
    last = persistent.boot_table.load().get(SINGLETON_KEY) or BootRecord()
    machine = persistent.store.clock.boot_id()
    slots = meters.read(last.boot) if last.boot and last.machine == machine else None
    leases, rows = persistent.leases.load(), persistent.processes.load()
    ledger = _read_ledger(persistent, leases)
    ledger.track()
    warnings: list[str] = []
    slots_of = {pid: _meter(slots, pid, lease) for pid, lease in leases.items()}
    usage = {} if slots is None else collect_usage(meters.path(last.boot))
    gaps = {pid: bill_gap(ledger, pid, slots_of[pid], usage[pid]) for pid in leases if pid in usage}
    slots_of |= {pid: gap.slot for pid, gap in gaps.items()}
    gpus = {pid: _gpu_charges(lease) for pid, lease in leases.items()}
    paid_before = {pid: lease.lease.requests_paid for pid, lease in leases.items()}
    _charge_calls_in_flight(ledger, leases, rows)
    returned = {pid: _close(ledger, pid, slots_of[pid], gpus[pid], warnings) for pid in leases}
    ledger.charge_lost()  # Any other reservation is charged in full.
    ended_s = persistent.store.written_s
    notes, paused = _recover_vms(leases, rows, state, record_prefix(meters.path(last.boot)))
    warnings += [f"{rows[leases[pid].number].config.name}: {note}" for pid, note in notes.items()]
    lost = [
        LostProcess(
            lease.number,
            pid,
            _exit_record(
                lease,
                rows[lease.number],
                slots_of[pid],
                returned[pid],
                ended_s,
                warning=notes.get(pid),
                gpu=gpus[pid],
            ),
            ledger.statement(pid),
            slots_of[pid],
            rows[lease.number].config,
            gaps.get(pid),
            rows[lease.number].reservations,
            lease.lease.requests_paid - paid_before[pid],
            rows[lease.number].owner_number,
        )
        for pid, lease in leases.items()
        if lease.number in rows
    ]
    lost_by_number = {one.number: one for one in lost}
    for pid in leases:
        ledger.forget(pid)
    ledger.check({})
    # Each job continues with its judge, from a checkpoint, from its sandbox's disk or with a
    # restart; or it is over; or it had not started, and keeps waiting.
    waiting: dict[int, ProcessRow] = {}
    for number, stored in rows.items():
        row = replace(stored, reservations=())
        decision = _after_crash(row) if number in lost_by_number else None
        if row.kill_reason is not None:
            del persistent.processes[number]
        elif decision == "judge" and row.unjudged_exit is not None:
            row = _first_judge(row, lost_by_number[number].exited)
            waiting[number] = persistent.processes[number] = row
        elif number in paused or decision == "judge":
            row = _continued(row, paused.get(number), lost_by_number[number].exited)
            waiting[number] = persistent.processes[number] = row
        elif row.config.sandbox is not None and not row.is_attached:
            if number in lost_by_number:
                row = _restarted_sandbox(row, lost_by_number[number].exited, state)
            waiting[number] = persistent.processes[number] = row
        elif decision == "restart":
            last_attempt = lost_by_number[number].exited.process
            prior = JobUsage(last_attempt.used_uj, last_attempt.models)
            job = row.job.for_restart(prior, number, has_failed=False, is_interrupted=True)
            row = replace(row.with_job(job), models=(), paused_vm=None)
            waiting[number] = persistent.processes[number] = row
        elif number in lost_by_number or row.is_attached or _is_cluster_restart(row):
            del persistent.processes[number]
        else:
            waiting[number] = row
    for one in lost:
        if not (one.number in waiting and waiting[one.number].continuation):
            persistent.ended[one.number] = one.exited
    highest = max([last.last_pid, *leases, *rows])
    boot = max(last.boot, persistent.fence.boot) + 1
    return RecoveryResult(
        boot_record=BootRecord(boot=boot, machine=machine, last_pid=highest),
        ledger=ledger,
        lost=lost,
        waiting=waiting,
        previous_pids={
            number: one.pid for number, one in lost_by_number.items() if number in waiting
        },
        warnings=warnings,
    )


def _recover_vms(
    leases: dict[int, LeaseRow], rows: dict[int, ProcessRow], state: Path, prefix: str
) -> tuple[dict[int, str], dict[int, PausedVm]]:
    """Returns the warnings of lost VMs by pid, and the VMs that continue here by number."""
    notes: dict[int, str] = {}
    paused: dict[int, PausedVm] = {}
    disks = crashed_disks(prefix, leases) if any(row.config.vm for row in rows.values()) else {}
    for pid, lease in leases.items():
        if (row := rows.get(lease.number)) is None or not row.config.vm:
            continue
        if (saved := row.paused_vm) and row.kill_reason is None and saved.is_intact(state):
            if pid in disks:
                disks[pid].remove()  # The checkpoint has the drives.
            if row.is_moved_vm:
                checkpoint = state / CHECKPOINTS_DIR / saved.checkpoint
                give_to_cluster(checkpoint, state, lease.number, row.digest)
            else:
                paused[lease.number] = saved
        elif pid in disks:
            notes[pid] = crash_warning(disks[pid])
    return notes, paused


def _after_crash(row: ProcessRow) -> Decision:
    """Returns what follows a process that was running when the daemon crashed."""
    needs_judge = row.unjudged_exit is not None or row.job.judged_exit is not None
    exited = replace(NODE_LOST, needs_judge=needs_judge, is_node_stopping=True)
    return after_exit(exited, job_facts(row.config, row.job, is_attached=row.is_attached))


def _continued(row: ProcessRow, saved: PausedVm | None, exited: ExitedProcess) -> ProcessRow:
    """Returns the row that a clean shutdown would have stored for a paused VM or a judge."""
    if saved is None:
        state = judge_continuation(row.config, exited.total, row.job.judged_exit)
    else:
        state = saved.continuation(exited.total, exited.record.returned_credits)
    state = replace(
        state, judged_exit=row.job.judged_exit, lacked_memory=row.job.command_lacked_memory
    )
    usage = JobUsage(exited.process.used_uj, exited.process.models)
    return replace(row.with_job(row.job.for_resume(usage, state)), models=())


def _first_judge(row: ProcessRow, exited: ExitedProcess) -> ProcessRow:
    """Returns the row of the judge that was about to follow a finished command."""
    state = judge_continuation(row.config, exited.total, row.unjudged_exit)
    usage = JobUsage(exited.process.used_uj, exited.process.models)
    return replace(row.with_job(row.job.for_judge(usage, state)), models=(), unjudged_exit=None)


def _restarted_sandbox(row: ProcessRow, exited: ExitedProcess, state: Path) -> ProcessRow:
    """Returns the row of a sandbox that has lost its memory. A checkpoint may have its disk."""
    from maxwell.runtimes.vm.checkpoint import MANIFEST

    saved, row = row.paused_vm or row.continuation, _continued(row, None, exited)
    assert row.continuation is not None
    if name := "" if saved is None else saved.checkpoint:
        (state / CHECKPOINTS_DIR / name / MANIFEST).unlink(missing_ok=True)
    continuation = replace(row.continuation, checkpoint=name)
    return replace(row, restarts=row.restarts + 1, continuation=continuation, paused_vm=None)


def _is_cluster_restart(row: ProcessRow) -> bool:
    """Returns whether the cluster restarted or moved a process, which must not run twice."""
    return row.is_moved_vm or (row.restarts > 0 and row.config.restart == "never")


def _read_ledger(persistent: PersistentState, leases: dict[int, LeaseRow]) -> Ledger:
    balances = {balance_key(name): credits for name, credits in persistent.balances.load().items()}
    for pid, row in leases.items():
        balances["lease", pid] = row.balance
    ledger = Ledger()
    try:
        ledger.restore(
            balances,
            {pid: row.lease for pid, row in leases.items()},
            persistent.sums.load().get(SINGLETON_KEY) or LedgerCounters(),
            persistent.allowances.load(),
        )
    except InternalError as error:
        raise NodeError(
            f"the ledger in the state database does not balance: {error.message}",
            code="MX2008",
            hint="restore a backup with `maxwell restore`",
        ) from error
    return ledger


def _meter(slots: Slots | None, pid: int, row: LeaseRow) -> Slot | None:
    """Returns a process's shared-memory usage counters, or None if missing or uninitialized."""
    if slots is None or row.place >= slots.capacity:
        return None
    slot = slots.read(row.place)
    return slot if slot.pid == pid else None


def _gpu_charges(row: LeaseRow) -> GpuCharges | None:
    """Returns a process's GPU charges as of the last commit. The crash counts as a gap."""
    if (bill := row.gpu) is None:
        return None
    return GpuCharges(
        replace(bill, gaps=bill.gaps + 1), paid_credits=bill.energy_uj - row.gpu_owed_uj
    )


def _charge_calls_in_flight(
    ledger: Ledger, leases: dict[int, LeaseRow], rows: dict[int, ProcessRow]
) -> None:
    """Puts the credits that accounts had reserved for model calls on the callers' bills.

    The ledger has only their sum. It is divided by the callers' bills, first among those that
    certainly pay for the energy of calls.
    """
    unassigned = ledger.reserved_for_requests - sum(r.lease.requests_open for r in leases.values())
    callers = {pid: rows[lease.number] for pid, lease in leases.items() if lease.number in rows}
    paying = [
        p
        for p, r in callers.items()
        if r.config.models or (r.config.account in ledger.grants and not r.config.has_unpaid_calls)
    ]
    # The others paid only if the node had a budget. If it had none, no credits are left for them.
    others = [
        pid
        for pid, row in callers.items()
        if not (row.config.has_unpaid_calls or row.config.home_share)
    ]
    bills = {pid: total(callers[pid].models) for pid in (*paying, *others)}
    # Unconfirmed calls come first. Otherwise, the unpaid remainder of a settled call would take
    # credits that another account had reserved.
    claims = [(pid, bill.unconfirmed_uj) for pid, bill in bills.items()]
    claims += [(pid, bill.energy_uj) for pid, bill in bills.items()]
    for pid, claim_uj in claims:
        lease, bill = leases[pid].lease, bills[pid]
        paid = lease.requests_paid + lease.requests_open
        if (held := min(bill.chargeable_uj - paid, claim_uj, unassigned)) > 0:
            ledger.settle_call(lease.account, held, held, process=pid)
            unassigned -= held


def _close(
    ledger: Ledger, pid: int, slot: Slot | None, gpu: GpuCharges | None, warnings: list[str]
) -> int:
    try:
        if slot is not None:
            ledger.settle(pid, slot)
    except InternalError as error:
        # If the meter contradicts the ledger, trust the ledger.
        warnings.append(
            "ignored a process's usage counters because they conflict with the ledger: "
            + error.message
        )
    owed = 0
    if gpu is not None:
        gpu.close(owed := min(gpu.owed_uj, ledger.lease_balance(pid)))
    return ledger.close(pid, None, owed=owed)


def _exit_record(
    lease: LeaseRow,
    row: ProcessRow,
    slot: Slot | None,
    returned: int,
    ended_s: float,
    *,
    warning: str | None,
    gpu: GpuCharges | None,
) -> ExitedProcess:
    """Rebuilds a lost process's entry from its rows, so that it exits like any other process."""
    admitted = cast("PreparedWorkload", _ModuleMetadata(row.digest, row.admission_credits))
    entry = ProcessEntry(lease.number, row.config, admitted, row.job)
    entry.placed = True
    entry.earnings.results = lease.results
    entry.earnings.credits = lease.lease.rewards
    entry.funds.returned_credits = returned
    entry.earnings.stake_lost_credits = lease.lease.stakes_lost
    entry.bill.models = row.models
    entry.sandboxes.closed = row.sandboxes
    entry.bill.request_credits = lease.lease.requests_paid
    entry.inference.run_uj = lease.lease.host_burned
    entry.bill.host_premium_credits = lease.lease.host_premium
    meter = cast("Slot", _meter_from_lease(lease)) if slot is None else slot
    entry.registered_ns = meter.born_ns
    began_s = row.taken_in_s if row.paused_vm is None else row.paused_vm.launched_s
    entry.ended_ns = meter.born_ns + max(0, int((ended_s - began_s) * 1e9))
    entry.update_meter(entry.ended_ns, meter)
    entry.judge.unjudged_exit = row.unjudged_exit
    entry.exit_status = NODE_CRASH
    if row.kill_reason is not None:
        entry.exit_status = ExitStatus("killed", "kill_requested", row.kill_reason)
    entry.warnings = [warning] if warning else []
    if gpu is not None:
        entry.gpu = gpu
        entry.cards.uuids = tuple(gpu.bill.cards.split(","))
        entry.inference.run_uj -= gpu.paid_credits
        entry.warnings.append(
            "its GPU energy after the node's last record is unknown and was not billed"
        )
    return exited_process(entry)


def unstarted_judge(number: int, row: ProcessRow, error: MaxwellError) -> ExitedProcess:
    """Builds the exit record of a job whose judge this boot cannot start again."""
    admitted = cast("PreparedWorkload", _ModuleMetadata(row.digest, row.admission_credits))
    entry = ProcessEntry(number, row.config, admitted, row.job)
    entry.exit_status = apply_judge(entry, start_failure(error), None)
    return exited_process(entry)


def _meter_from_lease(row: LeaseRow) -> SimpleNamespace:
    """Rebuilds a process's lost usage counters from the charges last recorded in the ledger."""
    lease = row.lease
    known = {
        "energy_uj": lease.burned,
        "burned": lease.burned,
        "premium": lease.premium,
        "rent": lease.rent,
        "tax": lease.tax,
    }
    names = (
        "purse escrow bond stake uncollected_uj rent_unpaid tax_unpaid erased_bits freed_bytes "
        "discarded_bytes memory_byte_ns memory_bytes memory_bytes_max slices fuel cpu_ns calls "
        "bytes born_ns died_ns bid_ppm price_ppm state"
    )
    return SimpleNamespace(**dict.fromkeys(names.split(), 0) | known)


def lost_receipt_values(
    last: Receipt | None,
    statement: ProcessStatement,
    slot: Slot | None,
    record: ProcessRecord | None = None,
) -> dict[int, dict[int, int | str]]:
    """Returns the values for the final receipt of a process lost in a daemon crash.

    Credit amounts come from the ledger. Other fields keep their last known values.

    Args:
        last: the process's previous receipt, if any.
        statement: the process's ledger statement after its final charges.
        slot: the process's usage counters, if they survived the crash.
        record: the process's exit record, which has its GPU bill.
    """
    known: dict[int, dict[int, int | str]] = {CREDITS.key: credits_section(slot, statement)}
    if slot is not None:
        known[METERS.key] = usage_section(slot, 0)
        known[PRICES.key] = {1: slot.bid_ppm, 2: slot.price_ppm}
        known[ERASURE.key] = erasure_section(slot)
    values = {
        component.key: {
            field.key: _latest(
                field,
                {} if last is None else last.figures[component.key],
                known.get(component.key, {}),
            )
            for field in component.fields
        }
        for component in COMPONENTS
    }
    if last is not None and REPLIES.key in last.figures:
        values[REPLIES.key] = last.figures[REPLIES.key]
    energy = values[ENERGY.key]
    # Its fields are 1, the total; 2, the part that was not paid for; and 3, the uncertainty.
    uncollected = max(int(energy[2]), 0 if slot is None else slot.uncollected_uj)
    if record is not None and record.gpu is not None:
        values[GPU.key] = gpu_section(record.gpu)
        uncollected = max(uncollected, record.uncollected_uj)
    elif last is not None and GPU.key in last.figures:
        values[GPU.key] = last.figures[GPU.key]
    energy |= {1: statement.burned + uncollected, 2: uncollected}
    if last is None:
        energy[3] = energy[1]  # The metering accuracy is unknown.
    return values


def _latest(field: Field, before: ReceiptValues, now: ReceiptValues) -> int | str:
    """Returns a field's latest known value. Cumulative fields never decrease."""
    if field.kind == "text":
        return before.get(field.key, "modelled")
    value, previous = (int(values.get(field.key, 0)) for values in (now, before))
    return max(value, previous) if field.kind == "grows" or field.key not in now else value
