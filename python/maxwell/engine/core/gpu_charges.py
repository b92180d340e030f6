"""The state that GPU billing shares with a job's driver and records."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.gpu_bill import GpuBill
    from maxwell.util.clock import Clock


@dataclass
class GpuCharges:
    """A job's GPU bill and its payment. A card is read first and paid for afterwards."""

    bill: GpuBill
    limit_mw: int = 0
    """The sum of the cards' enforced power limits."""
    paid_credits: int = 0
    uncollected_uj: int = 0
    """The debt that was written off at exit."""
    is_throttled: bool = False
    """Whether the job must stay frozen until it has more credits."""
    cut_off: ExitStatus | None = None
    """Set once the job must be killed, whatever is left of its grace period."""
    exited_ns: int | None = None
    """CLOCK_MONOTONIC when the job's last process was gone."""
    is_final: bool = False
    """Whether the bill covers the time up to `exited_ns`."""

    @property
    def owed_uj(self) -> int:
        return self.bill.energy_uj - self.paid_credits - self.uncollected_uj

    def finish(self, clock: Clock) -> bool:
        """Requests the final reading, and returns whether it has been billed."""
        if self.exited_ns is None:
            self.exited_ns = clock.monotonic_ns()
        return self.is_final

    def close(self, credits: int) -> None:
        """Records the last payment, and writes off the rest."""
        self.paid_credits += credits
        self.uncollected_uj += self.owed_uj
