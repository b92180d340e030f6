"""Builds the status view and the usage record of a process."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from maxwell.engine.core.process_state import STATES
from maxwell.engine.core.process_waits import waiting_reason
from maxwell.market.rent import rent_per_second
from maxwell.records.exit_status import ExitStatus
from maxwell.records.job_usage import NO_SANDBOXES, NO_USAGE
from maxwell.records.preload_bill import add_preload_bills
from maxwell.records.run_metrics import ProcessRecord, VmRecord
from maxwell.records.status_snapshot import ProcessView

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.states import ProcessState

_CUMULATIVE_FIELDS: Final = (
    *("energy_uj", "uncollected_uj", "paid_credits", "earned_credits", "rent_credits"),
    *("tax_credits", "premium_credits", "erased_bits", "freed_bits", "memory_byte_ns", "results"),
    *("bits_q32", "beliefs", "beliefs_refused", "information_credits", "stake_lost_credits"),
    *("slices", "cpu_ns", "stdout_bytes", "requests", "request_credits", "inferences", "macs"),
    *("inference_uj", "proof_uj", "claims_paid", "claims_refused"),
)


class _Zeros:
    def __getattr__(self, name: str) -> int:
        return 0


_NO_COUNTERS: Final = cast("Slot", _Zeros())
"""The usage counters of a process that has never been settled."""


def reported_state(entry: ProcessEntry) -> ProcessState:
    """Returns the state under which a process is listed and counted."""
    if entry.exit_status is not None:
        return "dead"
    if entry.is_alive and not entry.capabilities.needs_cell:
        return "blocked"
    if entry.slot is None:
        return "pending"
    return "blocked" if entry.call_status.awaits_replies else STATES.get(entry.slot.state, "ready")


def process_view(entry: ProcessEntry) -> ProcessView:
    """Returns a snapshot of the process's state and usage for status displays."""
    slot = entry.slot
    power_mw, bankrupt_in_s = (0, None) if entry.exit_status else entry.trend.estimate()
    paused = entry.is_paused
    is_kept_up = entry.funds.working_balance and not entry.waits.for_credits
    if slot is not None and paused:
        left = entry.funds.waiting_credits(slot.purse)
        bankrupt_in_s = None if left is None else left / rent_per_second(slot.memory_bytes)
    elif is_kept_up or entry.call_status.awaits_replies:
        bankrupt_in_s = None  # The balance falls only until the next top-up.
    return ProcessView(
        name=entry.name,
        account=entry.config.account,
        cell=-1 if entry.cell is None else entry.cell,
        state=reported_state(entry),
        paused=paused,
        bid_ppm=slot.bid_ppm if slot else 0,
        price_ppm=slot.price_ppm if slot else 0,
        energy_uj=entry.energy_uj,
        inference_uj=entry.inference.run_uj,
        proof_uj=entry.inference.proof_uj,
        model_uj=entry.bill.model_uj,
        cost_microusd=sum(model.cost_microusd for model in entry.bill.models),
        unconfirmed_microusd=sum(model.unconfirmed_microusd for model in entry.bill.models),
        gpu_uj=entry.bill.gpu_uj,
        power_mw=power_mw,
        results=entry.earnings.results,
        earned_credits=entry.earnings.credits,
        bits_q32=entry.earnings.bits_q32,
        paid_credits=entry.bill.paid_credits,
        balance_credits=slot.purse + slot.escrow + slot.stake if slot else 0,
        returned_credits=entry.funds.returned_credits,
        bankrupt_in_s=bankrupt_in_s,
        outcome=entry.exit_status.outcome if entry.exit_status else None,
        cause=entry.exit_status.cause if entry.exit_status else None,
        reason=entry.exit_status.reason if entry.exit_status else waiting_reason(entry),
        exit_code=entry.exit_status.exit_code if entry.exit_status else None,
    )


def process_record(entry: ProcessEntry) -> ProcessRecord:
    slot = entry.slot or _NO_COUNTERS
    status = entry.exit_status or ExitStatus("killed", "run_ended", "never started")
    freed_bits, discarded_bits = 8 * slot.freed_bytes, 8 * slot.discarded_bytes
    born_ns = slot.born_ns if entry.is_scheduled else entry.ended_ns
    record = ProcessRecord(
        name=entry.name,
        account=entry.config.account,
        outcome=status.outcome,
        cause=status.cause,
        reason=status.reason,
        exit_code=status.exit_code,
        module_digest=entry.admitted.digest,
        energy_uj=entry.energy_uj,
        uncollected_uj=slot.uncollected_uj + entry.bill.host_uncollected_uj,
        paid_credits=entry.bill.paid_credits,
        earned_credits=entry.earnings.credits,
        rent_credits=slot.rent,
        tax_credits=slot.tax,
        premium_credits=slot.premium + entry.bill.host_premium_credits,
        admission_credits=entry.admitted.admission_credits if entry.placed else 0,
        returned_credits=entry.funds.returned_credits,
        rent_unpaid=slot.rent_unpaid,
        tax_unpaid=slot.tax_unpaid,
        erased_bits=slot.erased_bits + freed_bits + discarded_bits,
        freed_bits=freed_bits,
        discarded_bits=discarded_bits,
        memory_byte_ns=slot.memory_byte_ns,
        memory_bytes_max=slot.memory_bytes_max,
        results=entry.earnings.results,
        bits_q32=entry.earnings.bits_q32,
        beliefs=entry.predictions.beliefs,
        beliefs_refused=entry.predictions.beliefs_refused,
        information_credits=entry.predictions.information_credits,
        stake_lost_credits=entry.earnings.stake_lost_credits,
        slices=slot.slices,
        fuel=slot.fuel,
        cpu_ns=slot.cpu_ns,
        host_calls=slot.calls,
        host_bytes=slot.bytes,
        stdout_bytes=entry.stdout_bytes,
        stdout_lost_bytes=0,
        unsupported_calls=status.unsupported,
        requests=entry.bill.requests,
        request_credits=entry.bill.request_credits,
        inferences=entry.inference.count,
        macs=entry.inference.macs,
        inference_uj=entry.inference.run_uj,
        proof_uj=entry.inference.proof_uj,
        claims_paid=entry.inference.claims_paid,
        claims_refused=entry.inference.claims_refused,
        born_ns=born_ns
        if entry.launch.launched_ns is None
        else min(born_ns, entry.launch.launched_ns),
        # A lost cell's jobs end at the last settlement, which can precede their start.
        died_ns=slot.died_ns or max(born_ns, entry.ended_ns),
        cell=-1 if entry.cell is None else entry.cell,
        last_bid_ppm=slot.bid_ppm,
        last_price_ppm=slot.price_ppm,
        metered_by=entry.launch.metered_by,
        models=entry.bill.models,
        spend_max_microusd=entry.config.own_spend_max_microusd,
        has_soft_limit=entry.config.has_soft_limit,
        discounts=entry.config.discounts,
        energy_max_uj=entry.config.energy_max_uj,
        prior=None if entry.job.prior == NO_USAGE else entry.job.prior,
        warnings=current_warnings(entry),
        energy_basis=entry.bill.energy_basis,
        vm=_vm_record(entry),
        replies=entry.inference.replies,
        gpu=None if entry.gpu is None else entry.gpu.bill,
        sandboxes=None if (bill := entry.sandboxes.bill()) == NO_SANDBOXES else bill,
        preload_bill=entry.bill.preload,
    )
    return record if entry.calls is None else entry.calls.annotate(record)


def current_warnings(entry: ProcessEntry) -> tuple[str, ...]:
    """Returns each warning that still holds, once. A judge or a resumed job may repeat some."""
    passed = {text for text, holds in entry.funds.warning_conditions.items() if not holds()}
    return tuple(text for text in dict.fromkeys(entry.warnings) if text not in passed)


def _vm_record(entry: ProcessEntry) -> VmRecord | None:
    if not entry.config.vm:
        return None
    import shlex

    return VmRecord(
        image=entry.config.image or "default",
        command=shlex.join(entry.config.command),
        backend="" if entry.vm is None else entry.vm.backend,
    )


def total_record(record: ProcessRecord, earlier: ProcessRecord | None) -> ProcessRecord:
    """Adds the usage of a judge's command, or of a VM's earlier boots, for the bill.

    The ledger, the receipts and the usage report count each boot separately.
    """
    if earlier is None:
        return record
    return replace(
        record,
        **{name: getattr(earlier, name) + getattr(record, name) for name in _CUMULATIVE_FIELDS},
        memory_bytes_max=max(earlier.memory_bytes_max, record.memory_bytes_max),
        born_ns=record.born_ns - (earlier.died_ns - earlier.born_ns),
        models=NO_USAGE.plus(0, (*earlier.models, *record.models)).models,
        prior=earlier.prior,
        preload_bill=add_preload_bills(earlier.preload_bill, record.preload_bill),
        sandboxes=record.sandboxes.plus(earlier.sandboxes or NO_SANDBOXES)
        if record.sandboxes
        else earlier.sandboxes,
        conversations=earlier.conversations or record.conversations,
        replies=earlier.replies if record.replies is None else record.replies.plus(earlier.replies),
    )


def with_sandboxes(record: ProcessRecord) -> ProcessRecord:
    """Returns a record that counts the usage of its sandboxes as its own."""
    if (bill := record.sandboxes) is None:
        return record
    names = "energy_uj", "paid_credits", "request_credits", "cpu_ns", "models"
    sums = {name: getattr(record, name) + getattr(bill, name) for name in names}
    return replace(record, **sums, sandboxes=None)
