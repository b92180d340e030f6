"""Every metering backend bills all CPU time of a process tree.

Workloads report their own kernel-counted CPU time, so the tests measure no wall time.
"""

from __future__ import annotations

import sys

import pytest

import maxwell
from maxwell.runtimes.command.cgroups import METERS
from support.runtimes.command.trees import BURN, TREES

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

RELATIVE_TOLERANCE = 0.02
TOLERANCE_S = 0.005
"""Tolerance for startup and exit time that a workload cannot observe."""


@pytest.mark.parametrize("meter", METERS)
@pytest.mark.parametrize("tree", TREES)
def test_all_cpu_time_of_a_process_tree_is_billed(
    tree: str, meter: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAXWELL_METER", meter)
    for name in ("MAKEFLAGS", "MAKELEVEL"):  # A parent make would add output.
        monkeypatch.delenv(name, raising=False)
    program = [sys.executable, "-S", "-c", BURN + TREES[tree]]
    result = maxwell.run(program, budget="100 J", capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    counted_s = float(result.stdout)
    assert result.bill.cpu_ns / 1e9 == pytest.approx(
        counted_s, rel=RELATIVE_TOLERANCE, abs=TOLERANCE_S
    )
    assert result.bill.energy_uj == result.report.record.model.cpu_energy_uj(result.bill.cpu_ns)
    assert counted_s > 0.05
    assert result.report.conservation_ok
