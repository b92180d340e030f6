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


NOTHING: Final = Amount()
