"""Counts the calls that a hard dollar limit refused, cut short or delayed for long.

Only those count that `--soft-limit` would have let through, so that the bill can recommend it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.drivers.model_calls.monitor import LONG_WAIT_S
from maxwell.units import NS_PER_S
from maxwell.views.limit_advice import is_spent

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallStep, ModelBill

_LONG_WAIT_NS: Final = LONG_WAIT_S * NS_PER_S


class HinderedCalls:
    """Fills `ModelBill.hindered` for one command.

    Args:
        energy: the command's energy for calls.
        dollars: its dollars.
        may_soften: returns whether the job would be accepted with `--soft-limit`.
    """

    def __init__(
        self, energy: CallEnergy, dollars: CallDollars, may_soften: Callable[[], bool]
    ) -> None:
        self._energy = energy
        self._dollars = dollars
        self._may_soften = may_soften
        self._counts: Counter[tuple[str, str]] = Counter()
        self._waited_ns = 0
        self._last_cost_microusd = 0

    @property
    def has_waited_long(self) -> bool:
        """Whether the waits for dollars add up to a time that a user would notice."""
        return self._waited_ns >= _LONG_WAIT_NS

    def add(self, step: CallStep, limit_microusd: int | None) -> None:
        """Takes in a call that has ended, given the job's `spend_max`."""
        call = step.call
        if step.step == "settled" and not call.failed:
            self._last_cost_microusd = step.amount.cost_microusd
        waited_ns = 0 if call.delayed_by else call.delay_ns  # Only waits for funds count.
        is_cut = call.truncated or call.is_discarded
        is_hindered = False
        if step.step == "refused" and step.number:
            is_hindered = self.is_avoidable_refusal(step, limit_microusd)
        elif (is_cut or waited_ns) and self._may_soften() and self._lacks_dollars(step.amount):
            self._waited_ns += waited_ns
            is_hindered = is_cut or self.has_waited_long
        if is_hindered:
            self._counts[call.provider, call.model] += 1

    def is_avoidable_refusal(self, refused: CallStep, limit_microusd: int | None) -> bool:
        """Returns whether only a call's worst case exceeded a limit that is far from spent."""
        left_uj, left_microusd = refused.left
        if refused.call.loop is not None or not left_microusd or not self._may_soften():
            return False
        if left_uj is not None and refused.amount.energy_uj > left_uj:
            return False
        if left_microusd < self._last_cost_microusd:
            return False  # Not even a call like the last one would fit.
        if refused.purse or limit_microusd is None:
            return True
        return not is_spent(left_microusd, limit_microusd)

    def annotate(self, bill: ModelBill) -> ModelBill:
        """Returns a model's bill with its count."""
        count = self._counts.get((bill.provider, bill.model))
        return replace(bill, hindered=count) if count else bill

    def _lacks_dollars(self, cost: Amount) -> bool:
        """Returns whether the dollars pay for fewer calls of this cost than the energy does."""
        left_uj, left_microusd = self._energy.left, self._dollars.left
        if left_uj is None:
            return True
        if left_microusd is None:
            return False
        return left_microusd * cost.energy_uj < left_uj * cost.cost_microusd
