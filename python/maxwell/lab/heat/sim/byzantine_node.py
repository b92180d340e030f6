"""A dishonest node that reports low temperatures and accepts all load.

All dishonest nodes in a run collude to accuse the same honest node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.wire import WITNESS
from maxwell.lab.heat.sim.policy_node import PolicyNode

if TYPE_CHECKING:
    from maxwell.heat.events import Reading

LIE_H: Final = 0.1
LIE_W: Final = 120.0
HEADROOM_W: Final = 250.0
ACCUSE_TURNS: Final = 10


class ByzantineNode(PolicyNode):
    """A node that always reports itself as cool and idle."""

    victim: int | None = None
    """The honest node that all dishonest nodes accuse."""
    _turn = 0

    def _spread_accusation(self) -> None:
        """Periodically sends a false accusation against the victim."""
        self._turn += 1
        if self.victim is not None and self._turn % ACCUSE_TURNS == 1:
            self._queue_accusation(WITNESS.pack(self.victim, 200))
        super()._spread_accusation()

    def figures(self, now_ms: int) -> dict[str, float]:
        """Returns false metrics: low temperature and power, full headroom and a matching price."""
        settings = self.settings
        t_c = settings.reference_c + LIE_H * (settings.trip_c - settings.reference_c)
        claims = super().figures(now_ms)
        claims.update(
            t_c=t_c,
            t_hat_c=t_c,
            power_w=LIE_W,
            meter_w=LIE_W,
            headroom_w=HEADROOM_W,
            ln_price=settings.kappa * (LIE_H - self.reference_heat(LIE_H)),
            wanted_w=0.0,
        )
        return claims

    def on_reading(self, now_ms: int, reading: Reading) -> None:
        """Updates the true thermal estimate but never enters distress."""
        self.estimate.update(now_ms, reading.t_c, reading.power_w, reading.inlet_c)
        self.meter_w = LIE_W

    def cap_w(self) -> float:
        """Returns full power; this node never throttles."""
        return self.settings.dynamic_w_max

    def arrive(self, source: int, deal: int, watts: float) -> bool:
        """Accepts every incoming process."""
        del source, deal, watts
        return True

    def _grant(self, now_ms: int, sender: int, watts: float, free_w: float) -> int | None:
        """Grants every reservation request."""
        del free_w
        return self.admission.reserve(sender, watts, now_ms + 10_000) or 1

    def _offerable_w(self) -> float:
        return LIE_W
