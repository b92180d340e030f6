"""The cost of the processes that the jobs of a batch share."""

from __future__ import annotations

import msgspec


class PreloadBill(msgspec.Struct, frozen=True):
    """Charges that belong to a batch, and to none of its tasks."""

    energy_uj: int = 0
    rent_credits: int = 0
    paid_credits: int = 0
    """The part of the energy and the rent that the account could pay."""

    @property
    def used_uj(self) -> int:
        """All charges, whether paid or not."""
        return self.energy_uj + self.rent_credits


def add_preload_bills(
    first: PreloadBill | None, second: PreloadBill | None, sign: int = 1
) -> PreloadBill | None:
    """Returns the sum of two bills, or their difference; None if there is neither."""
    if second is None:
        return first
    first = first or PreloadBill()
    return PreloadBill(
        energy_uj=first.energy_uj + sign * second.energy_uj,
        rent_credits=first.rent_credits + sign * second.rent_credits,
        paid_credits=first.paid_credits + sign * second.paid_credits,
    )
