"""Generates the processes of a simulated cluster and their initial placement."""

from __future__ import annotations

from math import exp
from typing import TYPE_CHECKING, Final

from maxwell.heat.events import Hosted

if TYPE_CHECKING:
    from random import Random

WATTS_MEDIAN: Final = 22.0
WATTS_SIGMA: Final = 0.5
WATTS_MIN, WATTS_MAX = 5.0, 70.0
LN_VALUE_MEAN: Final = 1.2
LN_VALUE_SIGMA: Final = 0.5
LN_VALUE_MIN: Final = 0.5
"""Lower limit on a process's maximum bid, as ln(price / cost); equal to 1.65 times the cost."""
MEMORY_MIB_MEDIAN: Final = 128.0
PLACE_W_MAX: Final = 240.0


class Workload:
    """Randomly generated processes and their initial nodes.

    Args:
        utilisation: target load as a fraction of the cluster's dynamic power.
        dynamic_w_max: maximum dynamic power per node.
    """

    def __init__(self, nodes: int, utilisation: float, dynamic_w_max: float, rng: Random) -> None:
        self.processes: list[Hosted] = []
        self.memory_mib: list[float] = []
        self.node_of: list[int] = []
        loads = [0.0] * nodes
        target_w = utilisation * dynamic_w_max * nodes
        total_w = 0.0
        while True:
            watts = min(
                WATTS_MAX, max(WATTS_MIN, rng.lognormvariate(0, WATTS_SIGMA) * WATTS_MEDIAN)
            )
            watts = float(round(watts))
            if total_w + watts > target_w:
                break
            # Approximate admission control: pick the less loaded of two nodes.
            first, second = rng.randrange(nodes), rng.randrange(nodes)
            node = first if loads[first] <= loads[second] else second
            if loads[node] + watts > PLACE_W_MAX:
                node = min(range(nodes), key=loads.__getitem__)
                if loads[node] + watts > PLACE_W_MAX:
                    break
            ln_value = max(LN_VALUE_MIN, rng.gauss(LN_VALUE_MEAN, LN_VALUE_SIGMA))
            number = len(self.processes) + 1
            self.processes.append(Hosted(number, watts, ln_value, 0))
            self.memory_mib.append(rng.lognormvariate(0, 0.8) * MEMORY_MIB_MEDIAN)
            self.node_of.append(node)
            loads[node] += watts
            total_w += watts

    def value_rate(self, number: int) -> float:
        """Returns the rate at which a process produces value: its bid (credits/µJ) times watts."""
        process = self.processes[number - 1]
        return exp(process.ln_value) * process.watts
