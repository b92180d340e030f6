"""A dishonest node that reports low temperatures and accepts all load.

All dishonest nodes in a run collude to accuse the same honest node.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from maxwell.heat.control.power_report_audit import PowerReportAudit
from maxwell.lab.heat.sim.policy_node import PolicyHost, PolicyNode

if TYPE_CHECKING:
    from maxwell.heat.controller import Parts
    from maxwell.heat.events import Reading

LIE_H: Final = 0.1  # The claimed temperature, where 0 is the reference and 1 the trip point.
LIE_W: Final = 120.0
HEADROOM_W: Final = 250.0
ACCUSE_TURNS: Final = 10


class ByzantineNode(PolicyNode):
    """A node that always reports itself as cool and idle, and accuses the honest `victim`."""

    def __init__(self, victim: int, *args: Any, **options: Any) -> None:  # noqa: ANN401
        self._victim = victim
        super().__init__(*args, **options)

    def _parts(self) -> Parts:
        parts = super()._parts()
        return parts._replace(
            host=partial(LyingHost, self._policy, self._push_sum),
            audit=partial(FalseAccuser, self._victim),
        )

    def on_reading(self, now_ms: int, reading: Reading) -> None:
        """Updates the true thermal estimate but never enters distress."""
        self.estimate.update(now_ms, reading.t_c, reading.power_w, reading.inlet_c)
        self.host.meter_w = LIE_W


class FalseAccuser(PowerReportAudit):
    """Periodically sends a false accusation against `victim`."""

    def __init__(self, victim: int, *args: Any) -> None:  # noqa: ANN401
        super().__init__(*args)
        self._victim = victim
        self._turn = 0

    def spread(self) -> None:
        self._turn += 1
        if self._turn % ACCUSE_TURNS == 1:
            self.accuse(self._victim, 200)
        super().spread()


class LyingHost(PolicyHost):
    """Publishes false figures and accepts all load."""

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

    def cap_w(self) -> float:
        """Returns full power; this node never throttles."""
        return self.settings.dynamic_w_max

    def arrive(self, source: int, deal: int, watts: float) -> bool:
        """Accepts every incoming process."""
        del source, deal, watts
        return True

    def grant(self, now_ms: int, sender: int, watts: float) -> int | None:
        """Grants every reservation request."""
        return self.admission.reserve(sender, watts, now_ms + 10_000) or 1

    def offerable_w(self) -> float:
        return LIE_W
