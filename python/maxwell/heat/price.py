"""Computes a node's energy price from its predicted temperature.

T̂ is the predicted temperature, T_trip its limit and p the ratio of price to cost. With relative
heat h = (T̂ − 45)/(T_trip − 45), the target is ln p* = 4 (max(0, h − 0.6)/0.4)² + 1.5 (h − r).
ln p tracks it at up to +0.9 and −0.3 per second. The reference r averages the peers' mean heat and
a constant. These numbers are the defaults in `HeatSettings`, where 1.5 is `kappa`.

The first (barrier) term is absolute: if all nodes are hot, all prices rise and demand falls. The
second (relative) term only redistributes work. `docs/design/heat.md` discusses stability.
"""

from __future__ import annotations

from math import exp
from typing import TYPE_CHECKING, Final

from maxwell.heat.numeric import Number, at_least, at_most
from maxwell.units import PPM

if TYPE_CHECKING:
    from maxwell.heat.settings import HeatSettings

LN_PRICE_MAX: Final = 5.5
"""ln 256, rounded down, because the auction clamps bids to 256 times the reserve price."""
SMALL_NODES, LARGE_NODES = 10, 40
SMALL_PART: Final = 0.6


def relative_heat(settings: HeatSettings, t_c: Number) -> Number:
    """Normalises a temperature so that `reference_c` is 0 and `trip_c` is 1; clamped to 0 to 2."""
    h = (t_c - settings.reference_c) / (settings.trip_c - settings.reference_c)
    return at_most(at_least(h, 0.0), 2.0)


def target_ln_price(settings: HeatSettings, h: Number, h_reference: float) -> Number:
    """Returns the energy price that a node should move towards, as ln(price / cost).

    `h` is the node's normalised temperature (see `relative_heat`), and `h_reference` is the
    baseline for `h`.
    """
    return _barrier(settings, h) + settings.kappa * (h - h_reference)


def price_impact_ln(settings: HeatSettings, h: Number, rise: Number) -> Number:
    """Returns how much ln(price) increases when the normalised temperature `h` grows by `rise`."""
    after = _barrier(settings, h + rise)
    return after - _barrier(settings, h) + settings.believed_kappa * rise


def _barrier(settings: HeatSettings, h: Number) -> Number:
    over = at_least(h - settings.barrier_start, 0.0) / (1 - settings.barrier_start)
    return settings.barrier_gain * over * over


def next_ln_price(settings: HeatSettings, ln_price: Number, target: Number, dt_s: float) -> Number:
    """Moves `ln_price` towards `target`, limiting how fast it may rise or fall."""
    change = at_most(target, LN_PRICE_MAX) - ln_price
    change = at_most(change, settings.slew_up_per_s * dt_s)
    return ln_price + at_least(change, -settings.slew_down_per_s * dt_s)


def mean_share(settings: HeatSettings, nodes: int) -> float:
    """Returns the weight of the peers' mean temperature in the baseline used for pricing.

    The weight is full at forty nodes and falls to 60 % at ten, because a small cluster has too few
    peers to average out a dishonest peer.
    """
    part = SMALL_PART + (1 - SMALL_PART) * (nodes - SMALL_NODES) / (LARGE_NODES - SMALL_NODES)
    return settings.mean_share * min(max(part, SMALL_PART), 1.0)


class PriceLaw:
    """Tracks a node's temperature-dependent energy price and limits its rate of change."""

    __slots__ = ("_settings", "ln_price")

    def __init__(self, settings: HeatSettings) -> None:
        self._settings = settings
        self.ln_price = 0.0

    def step(self, dt_s: float, h: float, h_reference: float) -> float:
        """Moves the price towards the target for normalised temperature `h`.

        Returns the new price as ln(price / cost).
        """
        target = target_ln_price(self._settings, h, h_reference)
        self.ln_price = next_ln_price(self._settings, self.ln_price, target, dt_s)
        return self.ln_price


def reserve_ppm(base_ppm: int, ln_price: float) -> int:
    """Returns the auction reserve price: `base_ppm` scaled up by the thermal price.

    The result is at least `base_ppm`, so a cool node never sells below cost.

    >>> reserve_ppm(1_000_000, 0.0), reserve_ppm(1_000_000, 0.5), reserve_ppm(1_000_000, -1.0)
    (1000000, 1648721, 1000000)
    """
    assert base_ppm >= PPM, "the reserve price must be at least the cost price"
    bounded = min(max(ln_price, 0.0), LN_PRICE_MAX)
    return max(base_ppm, int(base_ppm * exp(bounded)))


def redecide_s(settings: HeatSettings, movable_w: Number, delay_s: float) -> Number:
    """Returns T_re, the mean interval between a process's migration decisions.

    The loop gain is K = 2·L·κ·(R/ΔT)/(T_re·s); `price_loop_stability.loop_gain_per_s` defines the
    symbols. T_re is chosen so that K·D equals `loop_gain` for the measured load L and delay D (0.5
    gives a phase margin of 61° and a gain margin of 3.1).
    """
    span = settings.trip_c - settings.reference_c
    gain = 2 * movable_w * settings.kappa * settings.resistance_k_per_w / span
    wanted = gain * delay_s / (settings.loop_gain * settings.softness_ln)
    return at_most(at_least(wanted, settings.redecide_s_min), settings.redecide_s_max)
