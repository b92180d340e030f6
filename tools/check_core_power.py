"""Compares the estimated core power and its stated range with CodeCarbon's RAPL recordings.

Usage: `python tools/check_core_power.py DIRECTORY`

The directory holds CSV files from github.com/mlco2/codecarbon with one row per number of busy
threads. Prints a Markdown table, and fails if a recording is outside the range.
"""

from __future__ import annotations

import argparse
import csv
import sys
import tempfile
from pathlib import Path
from typing import Final

from maxwell.energy.core_power import CorePower, processor_core_power
from maxwell.energy.host_paths import HostPaths

JOULES_PER_KWH: Final = 3_600_000
AMD_CPUIDS: Final = {"EPYC 8024P": (0x19, 0xA0), "Threadripper 1950X": (0x17, 0x01)}
"""Family and model, which the recordings lack. Other processors are treated as unknown."""


def estimate_for(processor: str) -> CorePower:
    """Returns the estimate that Maxwell uses on a processor with sibling threads."""
    family, model = next((ids for name, ids in AMD_CPUIDS.items() if name in processor), (0, 0))
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "cpuinfo").write_text(
            f"vendor_id: AuthenticAMD\ncpu family: {family}\nmodel: {model}\n"
            "siblings: 2\ncpu cores: 1\n"
        )
        return processor_core_power(HostPaths(procfs=Path(directory)))


def compare(path: Path) -> bool:
    """Prints the row for one machine and returns whether all its loads are within the range."""
    rows = list(csv.DictReader(path.read_text(encoding="utf-8-sig").splitlines()))
    # The `rapl_power` column lags by one row, so power is derived from the energy.
    total_w = {
        int(row["cores_used"]): float(row["rapl_energy"]) * JOULES_PER_KWH / float(row["duration"])
        for row in rows
    }
    thread_w = {busy: (watts - total_w[0]) / busy for busy, watts in total_w.items() if busy}
    threads, processor = max(thread_w), rows[0]["cpu_name"]
    light_w = [watts for busy, watts in thread_w.items() if 4 * busy <= threads]
    power = estimate_for(processor)
    low_mw, high_mw = power.range_mw
    covered = sum(low_mw <= 1_000 * watts <= high_mw for watts in thread_w.values())
    print(
        f"| {processor} | {min(light_w):.1f} to {max(light_w):.1f} | {thread_w[threads]:.1f} | "
        f"{power.power_mw / 1_000:.1f} | {low_mw / 1_000:.1f} to {high_mw / 1_000:.1f} | "
        f"{covered} of {len(thread_w)} |"
    )
    return covered == len(thread_w)


def main() -> int:
    """Checks every recording in the directory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    paths = sorted(Path(parser.parse_args().directory).glob("*.csv"))
    if not paths:
        parser.error("the directory has no CSV files")
    print("| Processor | Light load | Full load | Estimate | Stated range | Loads in range |")
    print("|---|---|---|---|---|---|")
    results: list[bool] = []
    for path in paths:
        try:
            results.append(compare(path))
        except (OSError, KeyError, TypeError, ValueError, ZeroDivisionError) as error:
            parser.error(f"{path} is not a UTF-8 recording with idle and loaded rows: {error}")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
