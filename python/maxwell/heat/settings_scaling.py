"""Scales the controller's settings from the 350 W reference server to a real node.

On real nodes the controller's "watts" are units of 10 mW, so that low-power guests do not round to
zero. Packet fields therefore saturate at 655 W.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.heat.settings import HeatSettings
from maxwell.heat.simulated_cpu import DIE_SHARE, DIE_TAU_S, SINK_TAU_S

if TYPE_CHECKING:
    from maxwell.config.schema import HeatConfig

UNIT_MW: Final = 10
IDLE_SHARE: Final = 0.1
"""Power of a suspended host as a fraction of its idle power."""
FLOOR_BELOW_TRIP_K: Final = 20
BOOST_S: Final = 15.0
SENSOR_SPAN_K: Final = 25
"""Distance from the reference to a sensor's own limit. Prices rise in the last 40 %, or 10 K."""
SHARED: Final = 8
"""Maximum oversubscription of a node's power. Auctions divide the power among jobs."""
LEARN_FROM: Final = 0.3
"""Fraction of dynamic power above which the learned thermal resistance may increase."""
RESTART_LN: Final = 1.0
"""Migration hysteresis. A real job restarts when moved, so the target must be e times cheaper."""
RESISTANCE_RANGE: Final = 25.0
"""Maximum factor between the initial and the learned thermal resistance."""


def sensor_settings(heat: HeatConfig) -> HeatSettings:
    """Returns the settings that depend on the sensor and its limits."""
    trip_c = float(heat.trip_c)
    return HeatSettings(
        trip_c=trip_c,
        reference_c=trip_c - SENSOR_SPAN_K if heat.uses_sensor_limits else float(heat.reference_c),
        is_modelled=heat.simulated,
        distress_floor_c=trip_c - FLOOR_BELOW_TRIP_K,
        # A CPU enforces its own limit, but not a configured one.
        boost_s=BOOST_S if heat.uses_sensor_limits else 0.0,
    )


def node_settings(heat: HeatConfig, *, idle_mw: int, full_mw: int) -> HeatSettings:
    """Returns the settings of a node that draws from `idle_mw` to `full_mw`."""
    base = sensor_settings(heat)
    idle, full = max(idle_mw, 1) / UNIT_MW, max(full_mw, idle_mw + 1) / UNIT_MW
    size = (full - idle) / base.dynamic_w_max
    resistance = (heat.peak_c - heat.inlet_c) / full
    # τ = R·C for both the die and the heat sink.
    capacity = (DIE_TAU_S / DIE_SHARE + SINK_TAU_S / (1 - DIE_SHARE)) / resistance
    return msgspec.structs.replace(
        base,
        resistance_k_per_w=resistance,
        resistance_min_k_per_w=resistance / RESISTANCE_RANGE,
        resistance_max_k_per_w=resistance * RESISTANCE_RANGE,
        learn_from_w=idle + LEARN_FROM * (full - idle),
        die_resistance_k_per_w=DIE_SHARE * resistance,
        capacity_j_per_k=capacity,
        idle_w=idle,
        dynamic_w_max=full - idle,
        shared_w_max=SHARED * (full - idle),
        suspend_w=IDLE_SHARE * idle,
        suspend_load_w=base.suspend_load_w * size,
        offer_w_max=base.offer_w_max * size,
        token_w_max=base.token_w_max * size,
        migration_j=base.migration_j * size,
        hysteresis_ln=RESTART_LN,
        # Jobs that bid below the price wait in the local auction instead of being frozen.
        unpaid_s=inf,
    )
