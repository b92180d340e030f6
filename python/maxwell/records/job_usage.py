"""Tracks a job's total usage over all attempts, to enforce its lifetime limits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.model_bill import (
    Bill,
    ModelBill,
    last_errors,
    total,
    with_blocker,
    with_last_errors,
)

if TYPE_CHECKING:
    from collections.abc import Sequence


class JobUsage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The total usage of a job over all attempts.

    A node stores it in the state database. A cluster stores it in the row for the job.
    """

    used_uj: int = 0
    """The energy that counts against `energy_max`: all charges, model calls included."""
    models: tuple[ModelBill, ...] = ()

    def plus(self, local_uj: int, models: Sequence[ModelBill]) -> JobUsage:
        """Returns a copy with the model calls in `models` and other charges of `local_uj` added."""
        merged = self.models
        if models:  # The later attempt decides the blocker, whichever models it has called.
            merged = with_blocker(Bill((*merged, *models)).models(), total(models).blocker)
        return JobUsage(self.used_uj + local_uj + sum(model.energy_uj for model in models), merged)

    def without_borrowed(self) -> JobUsage:
        """Returns the usage for a restart, which would otherwise count borrowed replies twice."""
        models = (
            msgspec.structs.replace(model, borrowed_microusd=0, borrowed_uj=0)
            for model in self.models
        )
        return JobUsage(self.used_uj, tuple(models))

    def with_errors_of(self, job: JobUsage) -> JobUsage:
        """Restores what interrupted a job's last call, which its judge's calls must not hide."""
        models = with_last_errors(self.models, last_errors(self.models) | last_errors(job.models))
        blocker = total(models).blocker or total(job.models).blocker
        return JobUsage(self.used_uj, with_blocker(models, blocker))


class SandboxBill(msgspec.Struct, frozen=True, omit_defaults=True):
    """The usage of sandboxes while a process owned them. See `ProcessBill` for the fields."""

    local_uj: int = 0
    energy_uj: int = 0
    paid_credits: int = 0
    request_credits: int = 0
    cpu_ns: int = 0
    models: tuple[ModelBill, ...] = ()

    @property
    def used_uj(self) -> int:
        return self.local_uj + sum(model.energy_uj for model in self.models)

    def plus(self, other: SandboxBill, sign: int = 1) -> SandboxBill:
        """Returns the sum of two bills, or their difference."""
        added = (model if sign > 0 else model.negated() for model in other.models)
        models = tuple(m for m in Bill((*added, *self.models)).models() if m.calls or m.refused)
        names = self.__struct_fields__[:-1]
        sums = {name: getattr(self, name) + sign * getattr(other, name) for name in names}
        return SandboxBill(**sums, models=models)


NO_USAGE: Final = JobUsage()
NO_SANDBOXES: Final = SandboxBill()
