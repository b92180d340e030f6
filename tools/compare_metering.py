"""Compares the energy use of two example programs under counted and timed metering.

Usage: `python tools/compare_metering.py`. `make run` calls it after `examples/fleet.toml`.

Both place-and-route jobs run to completion once per `metering` mode, so the totals cover the same
work. They share one core as they do in the fleet, where other processes also affect their usage.
"""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

from maxwell.config import parse_fleet
from maxwell.engine.runner.fleet import run_fleet
from maxwell.errors import MaxwellError

FLEET = Path(__file__).resolve().parent.parent / "examples" / "fleet.toml"
COPIED_KEYS = ("name", "module", "args", "dirs")
INTERRUPTED = 130


def joules(metering: str) -> dict[str, float]:
    """Runs both place-and-route jobs to completion and returns the joules each used.

    Raises:
        MaxwellError: The fleet could not run.
        KeyboardInterrupt: The run was interrupted.
    """
    tables = tomllib.loads(FLEET.read_text(encoding="utf-8"))["process"]
    routes = [
        {key: table[key] for key in COPIED_KEYS} | {"funds": "1 kJ"}
        for table in tables
        if table["name"].startswith("route-")
    ]
    node = {"cells": 1, "metering": metering}
    report = run_fleet(parse_fleet({"node": node, "process": routes}, FLEET.parent))
    if report.record.interrupted:
        raise KeyboardInterrupt
    for name, record in report.processes.items():
        assert record.outcome == "finished", f"{name}: {record.reason}"
    return {name: record.energy_uj / 1e6 for name, record in report.processes.items()}


def main() -> int:
    """Prints one line per metering mode and returns the exit code."""
    print(
        "\nRerunning both place-and-route jobs on one core to compare metering modes:", flush=True
    )
    totals: list[float] = []
    try:
        for metering in ("counted", "timed"):
            found = joules(metering)
            totals.append(sum(found.values()))
            each = "   ".join(f"{name} {value:5.1f} J" for name, value in found.items())
            less = f", {1 - totals[1] / totals[0]:.0%} less" if len(totals) > 1 else ""
            print(f"  {metering:<8}  {each}   total {totals[-1]:5.1f} J{less}", flush=True)
    except MaxwellError as error:
        hint = f"\nhint: {error.hint}\n" if error.hint else ""
        sys.stderr.write(f"error: {error}\n{hint}")
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


if __name__ == "__main__":
    sys.exit(main())
