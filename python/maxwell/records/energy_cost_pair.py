"""An amount of energy and money, as used in budgets and bills."""

from __future__ import annotations

from typing import Final

import msgspec


class Amount(msgspec.Struct, frozen=True):
    """An energy in microjoules and a cost in microdollars."""

    energy_uj: int = 0
    cost_microusd: int = 0

    def __add__(self, other: Amount) -> Amount:
        return Amount(self.energy_uj + other.energy_uj, self.cost_microusd + other.cost_microusd)

    def __sub__(self, other: Amount) -> Amount:
        return Amount(self.energy_uj - other.energy_uj, self.cost_microusd - other.cost_microusd)

    def at_most(self, other: Amount) -> Amount:
        """Returns the smaller energy and the smaller cost."""
        return Amount(
            min(self.energy_uj, other.energy_uj), min(self.cost_microusd, other.cost_microusd)
        )

    def beyond(self, other: Amount) -> Amount:
        """Returns the difference, with zero in place of a negative part."""
        return self - self.at_most(other)


NOTHING: Final = Amount()
