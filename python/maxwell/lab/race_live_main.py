"""Runs one real search for `maxwell lab race`: reads a `Plan` and prints a `Bill`, as JSON.

Each side imports only what it needs, because the CPU time of this process counts against it.
"""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import msgspec

from maxwell.lab.race_replay import CORE_POWER_MW, Curve, optuna_search
from maxwell.market.rent import rent_per_second

if TYPE_CHECKING:
    from collections.abc import Generator

BUDGET: Final = "100 kJ"
ENVIRONMENT: Final = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
Side = Literal["maxwell", "optuna"]


class Plan(NamedTuple):
    """A search through commands that each print `steps` losses."""

    side: Side
    commands: list[list[str]]
    memory_bytes: list[int]
    steps: int
    target: float


class Bill(NamedTuple):
    """What the trials of a search used."""

    cpu_uj: int
    rent_uj: int
    is_reached: bool


def children_uj() -> int:
    """Returns the energy of the CPU time of all descendants that have been reaped."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round((usage.ru_utime + usage.ru_stime) * CORE_POWER_MW * 1_000)


def _race(plan: Plan) -> Bill:
    from maxwell.client.temporary_node import LocalNode
    from maxwell.race.api import run_race

    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "node.toml")
        config.write_text(f'[node]\ncells = 1\ncore_power = "{CORE_POWER_MW} mW"\n')
        with LocalNode([str(config), "--budget", BUDGET]) as node:
            result = run_race(
                commands=plan.commands,
                budget=BUDGET,
                minimize=r"loss=(\S+)",
                target=plan.target,
                node=node.address.socket,
                job={"env": ENVIRONMENT},
            )
    return Bill(result.energy_uj - result.rent_uj, result.rent_uj, result.ending == "target")


def _asha(plan: Plan) -> Bill:
    """Runs the trials without a node, and charges them a node's rent."""
    rents_uj: list[int] = []

    def run(trial: int) -> Generator[float]:
        start_s = time.monotonic()
        with subprocess.Popen(  # noqa: S603 - runs Maxwell's own script
            plan.commands[trial], env=ENVIRONMENT, stdout=subprocess.PIPE, text=True
        ) as child:
            try:
                for line in child.stdout or ():
                    if "loss=" in line:
                        yield float(line.partition("loss=")[2])
            finally:
                child.kill()
                lived_s = time.monotonic() - start_s
                rents_uj.append(round(lived_s * rent_per_second(plan.memory_bytes[trial])))

    lengths = [Curve(0, 0, (), range(plan.steps))] * len(plan.commands)  # Only the length is read.
    is_reached = optuna_search("asha", lengths, plan.target, run)
    return Bill(children_uj(), sum(rents_uj), is_reached)


if __name__ == "__main__":
    _plan = msgspec.json.decode(sys.stdin.buffer.read(), type=Plan)
    _search = _race if _plan.side == "maxwell" else _asha
    sys.stdout.buffer.write(msgspec.json.encode(_search(_plan)))
