"""Sums what a process has paid and used: on its cell, on the host, on GPUs and in model calls."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

from maxwell.records.model_bill import unpaid_credits

if TYPE_CHECKING:
    from maxwell.energy import EnergyBasis
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.job_usage import JobUsage
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.preload_bill import PreloadBill


class ProcessBill:
    """One process's charges for requests, and the totals of all its charges."""

    def __init__(self, entry: ProcessEntry) -> None:
        self._entry: ProcessEntry = weakref.proxy(entry)  # A cycle would keep exited jobs alive.
        self.requests = 0
        """The number of its outbound HTTP requests or model calls."""
        self.request_credits = 0
        self.models: tuple[ModelBill, ...] = ()
        """The bill for the model calls completed since the job last started."""
        self.host_premium_credits = 0
        """What it has paid above the cost of energy, for inferences and turns for model calls."""
        self.energy_basis: EnergyBasis | None = None
        """How the process's energy is determined, if the node's provenance does not describe it."""
        self.preload: PreloadBill | None = None
        """The charges of its batch that are paid when it exits. No total here includes them."""

    @property
    def gpu_uj(self) -> int:
        """Energy that the process's cards have used above idle."""
        gpu = self._entry.gpu
        return 0 if gpu is None else gpu.bill.energy_uj

    @property
    def gpu_owed_uj(self) -> int:
        """The portion of `gpu_uj` that has yet to be collected."""
        gpu = self._entry.gpu
        return 0 if gpu is None else gpu.owed_uj

    @property
    def host_uncollected_uj(self) -> int:
        """The energy of inferences, proofs and cards that the process could not pay for."""
        gpu = self._entry.gpu
        return self._entry.inference.uncollected_uj + (0 if gpu is None else gpu.uncollected_uj)

    @property
    def paid_credits(self) -> int:
        """Credits spent so far, including the fee for validating and compiling the module."""
        entry = self._entry
        inference = entry.inference
        credits = inference.total_uj - inference.uncollected_uj + self.host_premium_credits
        if entry.gpu is not None:
            credits += entry.gpu.paid_credits
        if entry.placed:
            credits += entry.admitted.admission_credits
        if (slot := entry.slot) is not None:
            credits += slot.burned + slot.premium + slot.rent + slot.tax + self.request_credits
        return credits

    @property
    def remote_call_credits(self) -> int:
        """The credits that an account on another node pays for model calls."""
        entry = self._entry
        if not entry.config.home_share or entry.config.has_unpaid_calls:
            return 0
        more = entry.sandboxes.bill()
        return unpaid_credits(
            self.models + more.models, self.request_credits + more.request_credits
        )

    @property
    def model_uj(self) -> int:
        """Estimated energy of the model calls made since the job last started."""
        return sum(model.energy_uj for model in self.models) if self.models else 0

    @property
    def borrowed_uj(self) -> int:
        """The energy of reused replies that counts against `energy_max`, but is not charged."""
        return sum(model.borrowed_uj for model in (*self._entry.job.prior.models, *self.models))

    @property
    def local_uj(self) -> int:
        """Charges since the job last started, including unpaid energy and excluding model calls."""
        entry = self._entry
        calls_credits = self.request_credits if entry.capabilities.model_gateway else 0
        uncollected_uj = 0 if entry.slot is None else entry.slot.uncollected_uj
        if entry.gpu is not None:
            uncollected_uj += self.gpu_uj - entry.gpu.paid_credits
        return self.paid_credits - calls_credits + uncollected_uj

    @property
    def usage(self) -> JobUsage:
        """The job's total usage so far, across all restarts and with its sandboxes."""
        entry = self._entry
        more = entry.sandboxes.bill()
        usage = entry.job.prior.plus(self.local_uj + more.local_uj, more.models + self.models)
        if not entry.job.is_judge:
            return usage
        return usage.with_errors_of(entry.job.command_usage)

    @property
    def worst_case(self) -> tuple[ModelBill, ...]:
        """The model bill since the last start, counting unfinished calls at their reserved cost."""
        entry = self._entry
        return self.models if entry.calls is None else entry.calls.worst_case()

    @property
    def worst_usage(self) -> JobUsage:
        """The `usage` if every unfinished call costs what it has reserved."""
        entry = self._entry
        more = entry.sandboxes.bill(is_worst_case=True)
        return entry.job.prior.plus(self.local_uj + more.local_uj, more.models + self.worst_case)
