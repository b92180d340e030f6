"""Reports worst-case thermal metrics under fan failure, packet loss and dishonest nodes.

Checks the `maxwell lab heat` targets at several cluster sizes. The production controller runs in
virtual time on modelled hardware, using seeds that were not used for tuning; 10,000-node runs use
the vectorised model. Results are machine-independent and describe no particular server. `--seeds`
applies to fan failure at 10 nodes; other cases use fewer.

`python benches/heat_scenarios.py [--seeds N] [--smoke]`
"""

from __future__ import annotations

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import REPOSITORY, emit, emit_machine, note
from maxwell.lab.heat.sim.metric_targets import TARGETS
from maxwell.lab.heat.sim.run import CORES_NODES_MAX, run_config, sim_config
from maxwell.lab.heat.sim.scenarios import SCENARIOS
from maxwell.util.machine_label import cores

sys.path.append(str(REPOSITORY / "tests"))
from support.heat.alarm_rounds import rounds_limit

if TYPE_CHECKING:
    from maxwell.lab.heat.sim.metrics import HeatReport

FIRST_SEED: Final = 101
SEEDS: Final = 20
FAN_DEATH: Final = {10: 1.0, 100: 0.2, 1_000: 0.05, 10_000: 0.05}
"""Fraction of the seeds to run, by cluster size."""
OTHERS: Final = {10: 0.25, 100: 0.05}


class Column(NamedTuple):
    """A metric's unit and table label."""

    unit: str
    what: str


COLUMNS: Final = {
    "shed90_after_distress_s": Column("s", "time from alert to 90 % of load moved"),
    "shed90_after_fault_s": Column("s", "time from fault to 90 % of load moved"),
    "peak_failing_c": Column("°C", "peak temperature, failing nodes"),
    "peak_absorber_c": Column("°C", "peak temperature, other nodes"),
    "informed16_s": Column("s", "time to alert 16 peers"),
    "informed99_rounds": Column("", "rounds to alert 99 % of nodes"),
    "bytes_per_node_s": Column("B/s", "traffic per node"),
    "entry_age_p99_s": Column("s", "age of entries, p99"),
    "in_degree_min": Column("", "minimum in-degree"),
    "honest_price_shift_max": Column("ratio", "price error caused by false reports"),
    "moves_per_process_min": Column("per minute", "migrations per process"),
}


def simulate(scenario: str, nodes: int, seed: int) -> HeatReport:
    """Runs one simulation."""
    config = sim_config(nodes=nodes, scenario=scenario, policy="ours", seed=seed)
    if nodes > CORES_NODES_MAX:
        from maxwell.lab.heat.sim.vectorised import run_vector

        return run_vector(config)
    return run_config(config)[0]


def limit(key: str, one: HeatReport) -> float | None:
    """Returns a metric's upper bound, or None if the scenario has none."""
    if key == "informed99_rounds":
        return rounds_limit(one.nodes, lossy=one.scenario == "fan-death-lossy")
    target = TARGETS.get(key)
    return target.limit if target is not None and target.text(one) and not target.above else None


def report(table: str, scenario: str, nodes: int, found: list[HeatReport]) -> None:
    """Prints the worst value across seeds of each applicable metric."""
    row = f"{scenario}, {nodes:,} nodes, {len(found)} seed{'s' if len(found) > 1 else ''}"
    name = f"{table}.{scenario}.{nodes}"
    for key, column in COLUMNS.items():
        values = [value for one in found if (value := getattr(one, key)) is not None]
        if values:
            worst = min(values) if key == "in_degree_min" else max(values)
            target = limit(key, found[0])
            emit(f"{name}.{key}", worst, column.unit, what=column.what, row=row, target=target)
    pairs = [
        one.fan_and_cooling_j_per_work / one.fan_and_cooling_j_per_work_without_gossip
        for one in found
        if one.fan_and_cooling_j_per_work_without_gossip
    ]
    if pairs:
        what = "cooling energy relative to no gossip"
        emit(f"{name}.cooling", max(pairs), "ratio", what=what, row=row, target=1.0)


def main() -> None:
    """Simulates a dead fan at all sizes, then the other scenarios."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=SEEDS, help="seeds at 10 nodes")
    parser.add_argument("--smoke", action="store_true", help="run once, as a smoke test")
    options = parser.parse_args()
    emit_machine()
    plan = [("fan_death", "fan-death", nodes, part) for nodes, part in FAN_DEATH.items()]
    others = [name for name in SCENARIOS if name != "fan-death"]
    plan += [("scenarios", name, nodes, part) for name in others for nodes, part in OTHERS.items()]
    with ProcessPoolExecutor(cores()) as pool:
        for table, scenario, nodes, part in plan[: 1 if options.smoke else None]:
            seeds = 1 if options.smoke else max(1, round(part * options.seeds))
            note(f"heat: {scenario}, {nodes:,} nodes, {seeds} seeds")
            runs = [
                pool.submit(simulate, scenario, nodes, seed)
                for seed in range(FIRST_SEED, FIRST_SEED + seeds)
            ]
            report(table, scenario, nodes, [one.result() for one in runs])


if __name__ == "__main__":
    main()
