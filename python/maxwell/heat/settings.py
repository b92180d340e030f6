"""Constants and settings for thermal gossip, pricing and the response to overheating.

The defaults come from simulation. Names include the unit, and temperatures are in degrees Celsius.
"""

from __future__ import annotations

from typing import Final

import msgspec

VIEW_RANDOM_MAX: Final = 32
VIEW_NEIGHBOURS_MAX: Final = 16
FAN_OUT: Final = 3
ENTRIES_PER_MESSAGE: Final = 6
ENTRIES_MAX: Final = 8
"""Maximum thermal reports in a valid gossip message."""
HEARTBEATS_PER_ROUND: Final = 3
"""Messages per second that carry only the sender's report, in addition to full gossip messages."""
HEAT_PERIOD_MS: Final = 1_000
HEAT_JITTER: Final = 0.2
DISTRESS_TICK_MS: Final = 200
HOP_LIMIT: Final = 4
ENTRY_TTL_MS: Final = 10_000
FRESH_MS: Final = 5_750
"""Age at which thermal reports are evicted, provided that `FRESH_MIN` newer reports remain."""
FRESH_MIN: Final = 12
VIEW_MAX: Final = VIEW_RANDOM_MAX + VIEW_NEIGHBOURS_MAX
VIEW_SLACK: Final = 4
"""Extra thermal reports evicted when the peer table overflows, to batch evictions."""
READING_PERIOD_MS: Final = 500
GUARD_PERIOD_MS: Final = 100
"""Interval of the local thermal throttle, equal to one epoch."""


class HeatSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a node's thermal controller.

    Suffixes give the unit: `_c` degrees Celsius, `_w` watts, `_s` seconds, `_k_per_w` kelvin per
    watt. `ln` values are natural logarithms of price ratios.
    """

    trip_c: float = 90.0
    """Thermal trip point, which the controller must stay below."""
    reference_c: float = 45.0
    """Temperature at which the normalised temperature used for pricing is zero."""
    is_modelled: bool = True
    """Whether the power and thermal constants explain the temperature, as in a simulation.

    For real sensors they do not; see `maxwell.heat.temperature_trend`.
    """
    absorber_margin_k: float = 8.0
    """Margin below the trip point that a node must keep when it accepts load."""
    filter_s: float = 2.0
    slope_filter_s: float = 3.0
    lead_s: float = 20.0
    """Prediction horizon for pricing, about a third of the heat sink's time constant."""
    kappa: float = 1.5
    """Gain of the price term that compares a node with its peers."""
    believed_kappa: float = 1.5
    """The `kappa` assumed when estimating a process's effect on a target's price."""
    mean_share: float = 0.5
    """Weight of the peers' mean heat in the price reference, for forty or more nodes.

    See `maxwell.heat.price.mean_share`.
    """
    nominal_h: float = 0.5
    """Constant part of the price reference, which false reports cannot affect."""
    barrier_start: float = 0.6  # The normalised temperature above which the price rises steeply.
    barrier_gain: float = 4.0
    trim: float = 0.25
    """Fraction of peer values dropped from each end for the trimmed mean."""
    slew_up_per_s: float = 0.9  # With the next field, how fast ln(price) may change.
    slew_down_per_s: float = 0.3
    hysteresis_ln: float = 0.0  # The saving that a voluntary move must exceed.
    softness_ln: float = 0.5  # The further saving at which such a move becomes certain.
    residence_s: float = 10.0  # How long a process stays before it may move voluntarily.
    redecide_s_min: float = 10.0  # Bounds the mean time between a process's decisions to move.
    redecide_s_max: float = 120.0
    loop_gain: float = 0.7
    """Target gain-delay product K·D. The price loop oscillates at π/2.

    See `maxwell.heat.price_loop_stability`.
    """
    distress_below_trip_k: float = 3.0  # A node this close to the trip point evacuates.
    boost_s: float = 0.0
    """Time that throttling gets to cool a real CPU that added load has taken to its limit."""
    distress_horizon_s: float = 30.0  # So does one that will reach it within this time.
    distress_floor_c: float = 70.0  # That prediction counts only above this temperature.
    distress_slope_k_per_s: float = 0.15  # It also needs at least this rate of heating.
    fault_resistance_ratio: float = 2.0
    """Ratio of instantaneous to learned thermal resistance that indicates fan failure."""
    fault_confirm_s: float = 4.0
    distress_interval_s: float = 60.0
    """Minimum interval between distress messages from one node."""
    offers_wanted: float = 16.0  # How many peers should answer a distress message with an offer.
    informed_max: float = 120.0
    """Number of nodes that a hop-limited distress message reaches: 3 + 9 + 27 + 81."""
    offer_discount_ln: float = 0.5
    offer_ttl_s: float = 30.0
    offer_headroom_ratio: float = 0.8
    offer_w_max: float = 120.0
    leave_per_s: float = 0.25  # The fraction of its processes that an evacuation moves each second.
    freeze_after_s: float = 4.0  # `evacuation_planner.freeze_count` explains these four.
    freeze_per_s: float = 0.30
    freeze_time_to_trip_s: float = 6.0
    freeze_below_trip_k: float = 2.5
    rebid_s: float = 5.0  # The interval between tries to resume or move frozen processes.
    unpaid_s: float = 10.0
    """Time that a process may bid below the price before it is frozen."""
    migration_j: float = 30.0
    """Energy cost of a migration, which the savings must repay within a minute."""
    suspend_load_w: float = 5.0  # An evacuated host suspends once its load is below this.
    exit_below_trip_k: float = 15.0  # It must cool this far below the trip point to wake.
    exit_hold_s: float = 60.0  # It must stay that cool for this long.
    ramp_per_10s: float = 0.10  # It then opens this fraction of its spare power every 10 s.
    token_refill_per_s: float = 0.05  # Limits voluntary arrivals; see `migration_admission`.
    token_w_max: float = 60.0
    penalty_ln: float = 2.0  # Added to the price of a node that did less work than was paid for.
    penalty_s: float = 60.0
    resistance_k_per_w: float = 0.16
    """Initial thermal resistance, refined from sensor readings."""
    resistance_min_k_per_w: float = 0.02
    resistance_max_k_per_w: float = 4.0
    learn_from_w: float = 0.0
    """Power below which measurements can only lower the learned resistance."""
    die_resistance_k_per_w: float = 0.04
    capacity_j_per_k: float = 375.0
    idle_w: float = 100.0
    dynamic_w_max: float = 250.0
    shared_w_max: float = 0.0
    """Total demand allowed on a node that stays cool at full power.

    Zero disables oversubscription.
    """
    suspend_w: float = 10.0
    alarm_members: int = 3
    """Number of evacuating nodes in a cooling or power zone that triggers a zone alarm."""
