"""Corrects bills that charged a call's whole reservation in a crash, once its usage is known."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.job_usage import JobUsage
from maxwell.records.model_bill import OTHERS, Bill, ModelBill, total, worst_case

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.model_bill import CallRecord, CallStep
    from maxwell.records.run_metrics import ProcessRecord

_NO_ERRORS: Final = {"error": "", "blocker": "", "reason": ""}
"""No client has received these replies, so their errors explain nothing about the job."""


class CallChange(msgspec.Struct, frozen=True):
    """One call's part of a bill, as it was charged and as it should have been."""

    reserved: ModelBill
    settled: ModelBill

    @classmethod
    def of(cls, reservation: CallStep, call: CallRecord) -> CallChange:
        (reserved,) = worst_case((), [reservation])
        settled = Bill()
        settled.add(replace(call, **_NO_ERRORS), call.used)
        return cls(reserved, settled.models()[0])

    def is_in(self, bill: ModelBill) -> bool:
        """Returns whether a model's bill can include the reservation."""
        reserved = self.reserved
        return (
            bill.provider == reserved.provider
            and bill.model in (reserved.model, OTHERS)
            and bill.reserve_charged > 0
            and bill.unconfirmed_microusd >= reserved.cost_microusd
            and bill.unconfirmed_uj >= reserved.energy_uj
        )

    def applied_to(self, bill: ModelBill) -> ModelBill:
        changed = bill.merged(self.reserved.negated()).merged(self.settled)
        return replace(changed, blocker=bill.blocker, last_error=bill.last_error)


class BillCorrection(msgspec.Struct, frozen=True):
    """The changes to the bill of one process.

    Each method returns a corrected copy of a record that includes that bill.
    """

    calls: tuple[CallChange, ...]
    refund_credits: int = 0
    """The credits that the process has paid for energy that the calls did not use."""

    @property
    def difference(self) -> ModelBill:
        """The sum of the changes, whose amounts are usually negative."""
        reserved = total(call.reserved for call in self.calls)
        return total(call.settled for call in self.calls).merged(reserved.negated())

    def models(self, models: Iterable[ModelBill]) -> tuple[ModelBill, ...]:
        bills = list(models)
        for call in self.calls:
            for position, bill in enumerate(bills):
                if call.is_in(bill):
                    bills[position] = call.applied_to(bill)
                    break
        return tuple(bills)

    def usage(self, usage: JobUsage) -> JobUsage:
        models = self.models(usage.models)
        change = _amount(models) - _amount(usage.models)
        return JobUsage(usage.used_uj + change.energy_uj, models)

    def own_record(self, record: ProcessRecord) -> ProcessRecord:
        """Corrects the record of the process that made the calls."""
        return replace(
            record,
            models=self.models(record.models),
            paid_credits=record.paid_credits - self.refund_credits,
            request_credits=record.request_credits - self.refund_credits,
        )

    def owner_record(self, record: ProcessRecord) -> ProcessRecord:
        """Corrects the record of the job whose sandbox made the calls."""
        if (bill := record.sandboxes) is None:
            return record
        bill = replace(
            bill,
            models=self.models(bill.models),
            paid_credits=bill.paid_credits - self.refund_credits,
            request_credits=bill.request_credits - self.refund_credits,
        )
        return replace(record, sandboxes=bill)

    def later_record(self, record: ProcessRecord) -> ProcessRecord:
        """Corrects the record of a later process of the same job."""
        if record.prior is None:
            return record
        return replace(record, prior=self.usage(record.prior))


def _amount(models: Iterable[ModelBill]) -> Amount:
    return sum((Amount(bill.energy_uj, bill.cost_microusd) for bill in models), NOTHING)
