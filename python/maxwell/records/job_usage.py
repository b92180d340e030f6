"""The usage of a job over all its attempts, which its lifetime limits apply to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.model_bill import Bill, ModelBill

if TYPE_CHECKING:
    from collections.abc import Sequence


class JobUsage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Cumulative usage. Nodes store it in their database, clusters in the job's row."""

    used_uj: int = 0
    """The energy that counts against `energy_max`: all charges, model calls included."""
    models: tuple[ModelBill, ...] = ()

    def plus(self, local_uj: int, models: Sequence[ModelBill]) -> JobUsage:
        """Returns the usage after adding model calls and `local_uj` of other charges."""
        return JobUsage(
            self.used_uj + local_uj + sum(model.energy_uj for model in models),
            tuple(Bill((*self.models, *models)).models()) if models else self.models,
        )


NO_USAGE: Final = JobUsage()
