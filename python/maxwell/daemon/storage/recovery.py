"""Crash recovery: restores the ledger and the processes of the previous boot.

A lease is the ledger's record of a process's funds. A meter is the process's usage counters in
shared memory.

Recovery computes the final charges of each open lease from the process's meter, which is accurate
to one CPU time slice. A command also pays for the CPU time that Linux counted after that. After a
power failure there are no meters, so the charges last recorded in the ledger are used. External
operations in flight, such as model calls, are charged in full.
Recovery commits in one transaction with the new boot number, so it is safe to interrupt.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, NamedTuple, cast

from msgspec.structs import replace

from maxwell.daemon.storage.process_status_views import exited_process
from maxwell.daemon.storage.shared_memory_counters import system_boot_id
from maxwell.daemon.storage.state import SINGLETON_KEY, BootRecord, balance_key
from maxwell.engine.core.gap_billing import GapBill, bill_gap
from maxwell.engine.core.process_state import NODE_CRASH, ProcessEntry
from maxwell.engine.drivers.process.crash_records import collect_usage, record_prefix
from maxwell.engine.drivers.vm.results import crash_warning
from maxwell.engine.subsystems.receipts import credits_section, erasure_section, usage_section
from maxwell.errors import InternalError, NodeError
from maxwell.market.ledger import Ledger
from maxwell.receipts.fields import COMPONENTS, CREDITS, ENERGY, ERASURE, METERS, PRICES, REPLIES
from maxwell.records.job_usage import JobUsage
from maxwell.records.ledger_types import LedgerCounters
from maxwell.records.states import RESUMABLE_POLICIES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot, Slots
    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.process_status_views import ExitedProcess
    from maxwell.daemon.storage.shared_memory_counters import MeterFiles
    from maxwell.daemon.storage.state import LeaseRow, PersistentState, ProcessRow
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.receipts.fields import Field
    from maxwell.receipts.receipt import Receipt
    from maxwell.records.ledger_types import ProcessStatement

    ReceiptValues = Mapping[int, int | str]


class LostProcess(NamedTuple):
    """A process that was running when the daemon crashed."""

    number: int
    pid: int
    exited: ExitedProcess
    statement: ProcessStatement
    """The process's final ledger statement."""
    slot: Slot | None
    """The process's shared-memory usage counters; None after a power failure."""
    config: ProcessConfig
    gap: GapBill | None
    """A command's charge for its CPU time after the last bill. `slot` includes it."""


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


def recover(persistent: PersistentState, meters: MeterFiles) -> RecoveryResult:
    """Restores the ledger and settles the charges of the previous boot's processes.

    The changes stay in memory until `commit_boot` persists them.

    Raises:
        NodeError: MX2008 if the database is unreadable or the ledger does not balance.
    """
    last = persistent.boot_table.load().get(SINGLETON_KEY) or BootRecord()
    machine = system_boot_id()
    slots = meters.read(last.boot) if last.boot and last.machine == machine else None
    leases, rows = persistent.leases.load(), persistent.processes.load()
    ledger = _read_ledger(persistent, leases)
    ledger.track()
    warnings: list[str] = []
    slots_of = {pid: _meter(slots, pid, lease) for pid, lease in leases.items()}
    usage = {} if slots is None else collect_usage(meters.path(last.boot))
    gaps = {pid: bill_gap(ledger, pid, slots_of[pid], usage[pid]) for pid in leases if pid in usage}
    slots_of |= {pid: gap.slot for pid, gap in gaps.items()}
    returned = {pid: _close(ledger, pid, slots_of[pid], warnings) for pid in leases}
    ledger.charge_lost()
    ended_s = persistent.store.written_s
    notes: dict[int, str] = {}
    for pid, lease in leases.items():
        if (row := rows.get(lease.number)) is None or not row.config.vm:
            continue
        if note := crash_warning(record_prefix(meters.path(last.boot)), pid):
            notes[pid] = note
            warnings.append(f"{row.config.name}: {note}")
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
            ),
            ledger.statement(pid),
            slots_of[pid],
            rows[lease.number].config,
            gaps.get(pid),
        )
        for pid, lease in leases.items()
        if lease.number in rows
    ]
    lost_by_number = {one.number: one for one in lost}
    for pid in leases:
        ledger.forget(pid)
    ledger.check({})
    waiting: dict[int, ProcessRow] = {}
    for number, row in rows.items():
        if (
            number in lost_by_number
            and row.config.restart in RESUMABLE_POLICIES
            and not row.is_attached
        ):
            last_attempt = lost_by_number[number].exited.process
            prior = JobUsage(last_attempt.used_uj, last_attempt.models)
            row = replace(
                row,
                restarts=row.restarts + 1,
                attempts=row.attempts.after(number),
                prior=prior,
                models=(),
                continuation=None,
            )
            waiting[number] = persistent.processes[number] = row
        elif number in lost_by_number or row.is_attached or _is_cluster_restart(row):
            del persistent.processes[number]
        else:
            waiting[number] = row
    for one in lost:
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


def _close(ledger: Ledger, pid: int, slot: Slot | None, warnings: list[str]) -> int:
    try:
        return ledger.close(pid, slot)
    except InternalError as error:
        # If the meter contradicts the ledger, trust the ledger.
        warnings.append(
            "ignored a process's usage counters because they conflict with the ledger: "
            + error.message
        )
        return ledger.close(pid, None)


def _exit_record(
    lease: LeaseRow,
    row: ProcessRow,
    slot: Slot | None,
    returned: int,
    ended_s: float,
    *,
    warning: str | None,
) -> ExitedProcess:
    """Builds the exit record of a process lost in a daemon crash."""
    admitted = cast("PreparedWorkload", _ModuleMetadata(row.digest, row.admission_credits))
    entry = ProcessEntry(lease.number, row.config, admitted)
    entry.placed = entry.started = True
    entry.restarts, entry.registered_s = row.restarts, row.taken_in_s
    entry.attempts, entry.continuation = row.attempts, row.continuation
    entry.results, entry.earned_credits = lease.results, lease.lease.rewards
    entry.returned_credits, entry.stake_lost_credits = returned, lease.lease.stakes_lost
    entry.prior, entry.models = row.prior, row.models
    entry.request_credits = lease.lease.requests_paid
    entry.inference_uj = lease.lease.host_burned
    entry.inference_premium = lease.lease.host_premium
    meter = cast("Slot", _meter_from_lease(lease)) if slot is None else slot
    entry.registered_ns = meter.born_ns
    entry.ended_ns = meter.born_ns + max(0, int((ended_s - row.taken_in_s) * 1e9))
    entry.update_meter(entry.ended_ns, meter)
    entry.exit_status = NODE_CRASH
    entry.warnings = [warning] if warning else []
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
    last: Receipt | None, statement: ProcessStatement, slot: Slot | None
) -> dict[int, dict[int, int | str]]:
    """Returns the values for the final receipt of a process lost in a daemon crash.

    Credit amounts come from the ledger. Other fields keep their last known values.

    Args:
        last: the process's previous receipt, if any.
        statement: the process's ledger statement after its final charges.
        slot: the process's usage counters, if they survived the crash.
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
    uncollected = max(int(energy[2]), 0 if slot is None else slot.uncollected_uj)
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
