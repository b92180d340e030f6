"""Adds the usage of a job's sandboxes to its bill and limits.

A sandbox remains a process with its own balance and receipts, so accounts count its usage once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.job_usage import NO_SANDBOXES, SandboxBill
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_status import ExitStatus


class OwnedSandboxes:
    """The sandboxes of one process.

    Attributes:
        active: what each of them had used before it became the process's.
        closed: the bill of those that have ended or left.
        peak_bytes: the highest `active_peak_bytes` at which one has ended or left.
        are_awaited: whether the job has ended, and its exit is recorded once it has no sandboxes.
        keep_disks: whether the job ended for lack of funds, so that their disks are kept.
        refusal: the exit status for their last model call, if it was refused for lack of funds.
    """

    def __init__(self) -> None:
        self.active: Final[dict[ProcessEntry, SandboxBill]] = {}
        self.closed = NO_SANDBOXES
        self.peak_bytes = 0
        self.are_awaited = False
        self.keep_disks = False
        self.refusal: ExitStatus | None = None

    def add(self, sandbox: ProcessEntry) -> None:
        self.active[sandbox] = _bill_of(sandbox)

    def remove(self, sandbox: ProcessEntry) -> None:
        self.peak_bytes = max(self.peak_bytes, self.active_peak_bytes)
        # `plus(..., -1)` subtracts what the sandbox had used before it joined.
        self.closed = self.closed.plus(_bill_of(sandbox).plus(self.active.pop(sandbox), -1))

    @property
    def active_peak_bytes(self) -> int:
        """The sum of the peak memory of the active ones."""
        return sum(one.slot.memory_bytes_max for one in self.active if one.slot is not None)

    def bill(self, *, is_worst_case: bool = False) -> SandboxBill:
        """Returns the usage so far; see `ProcessBill.worst_case`."""
        bill = self.closed
        for sandbox, before in self.active.items():
            bill = bill.plus(_bill_of(sandbox, is_worst_case).plus(before, -1))
        return bill

    @property
    def committed_microusd(self) -> int:
        """The dollars that their model calls have spent or reserved."""
        return sum(model.cost_microusd for model in self.closed.models) + sum(
            sandbox.calls.committed_microusd - total(before.models).cost_microusd
            for sandbox, before in self.active.items()
            if sandbox.calls is not None
        )


def _bill_of(entry: ProcessEntry, is_worst_case: bool = False) -> SandboxBill:
    return SandboxBill(
        local_uj=entry.bill.local_uj,
        energy_uj=entry.energy_uj,
        paid_credits=entry.bill.paid_credits,
        request_credits=entry.bill.request_credits,
        cpu_ns=0 if entry.slot is None else entry.slot.cpu_ns,
        models=entry.bill.worst_case if is_worst_case else entry.bill.models,
    )
