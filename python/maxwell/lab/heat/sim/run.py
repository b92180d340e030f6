"""Configures and runs a simulation, and optionally a baseline in which nodes act alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.heat.settings import HeatSettings
from maxwell.lab.heat.sim.engine import SimConfig, Simulation
from maxwell.lab.heat.sim.policy import POLICIES, policy_named
from maxwell.lab.heat.sim.scenarios import scenario_named

if TYPE_CHECKING:
    from maxwell.lab.heat.sim.metrics import HeatReport

NODES_MIN: Final = 3
CORES_NODES_MAX: Final = 4_000
"""Cluster size above which `auto` selects the vectorised model."""
NODES_MAX: Final = 200_000


def sim_config(
    *,
    nodes: int,
    scenario: str,
    policy: str,
    seed: int,
    utilisation: float | None = None,
    duration_s: int | None = None,
    fail_ratio: float | None = None,
    gain: float = 1.0,
    keep_trace: bool = False,
    keep_series: bool = False,
) -> SimConfig:
    """Validates the options and builds a simulation configuration.

    Args:
        utilisation: overrides the scenario's mean load.
        duration_s: overrides the scenario's simulated duration.
        fail_ratio: overrides the scenario's fraction of failing nodes.
        gain: multiplies the loop gain without changing the decision interval or the gain that
            processes assume. Theory predicts oscillation above the gain margin.
        keep_trace: retain events for a trace file.
        keep_series: retain time series for plotting.

    Raises:
        ConfigError: MX1001 for unknown names, MX1006 for numbers out of range.
    """
    chosen = scenario_named(scenario)
    if not NODES_MIN <= nodes <= NODES_MAX:
        raise ConfigError(
            f"number of nodes out of range: {nodes}",
            code="MX1006",
            hint=f"use {NODES_MIN} to {NODES_MAX} nodes",
        )
    if utilisation is not None and not 0.05 <= utilisation <= 0.95:
        raise ConfigError(
            f"utilisation out of range: {utilisation}",
            code="MX1006",
            hint="use a value from 0.05 to 0.95",
        )
    if duration_s is not None and duration_s <= chosen.settle_s:
        raise ConfigError(
            f"duration too short: {duration_s} s",
            code="MX1006",
            hint=f"use a duration above {chosen.settle_s} s, the time of the scenario's fault",
        )
    chosen = msgspec.structs.replace(
        chosen,
        utilisation=chosen.utilisation if utilisation is None else utilisation,
        duration_s=chosen.duration_s if duration_s is None else duration_s,
        fail_ratio=chosen.fail_ratio if fail_ratio is None else fail_ratio,
    )
    settings = HeatSettings()
    if gain != 1.0:
        settings = msgspec.structs.replace(
            settings, kappa=settings.kappa * gain, loop_gain=settings.loop_gain * gain
        )
    return SimConfig(
        nodes=nodes,
        scenario=chosen,
        policy=policy_named(policy),
        seed=seed,
        settings=settings,
        keep_trace=keep_trace,
        keep_series=keep_series,
    )


def run_config(config: SimConfig) -> tuple[HeatReport, Simulation]:
    """Runs a simulation and, if the scenario requests it, a baseline in which nodes act alone.

    The baseline uses only local protection: power capping, freezing and suspending.
    """
    simulation = Simulation(config).run()
    report = simulation.metrics.report()
    if config.scenario.twin and config.policy.distress:
        twin = msgspec.structs.replace(
            config, policy=POLICIES["guard-only"], keep_trace=False, keep_series=False
        )
        other = Simulation(twin).run().metrics.report()
        report.fan_and_cooling_j_per_work_without_gossip = other.fan_and_cooling_j_per_work
        report.work_kept_ratio_without_gossip = other.work_kept_ratio
    return report, simulation
