"""Every metering backend bills all CPU time of a process tree.

Workloads report their own kernel-counted CPU time, so the tests measure no wall time.
"""

from __future__ import annotations

import sys

import pytest

import maxwell
from executor.trees import BURN, TREES
from maxwell.executor.cgroups import METERS

SHARE = 0.02
STARTED_S = 0.005
"""Tolerance for startup and exit time that a workload cannot observe."""


@pytest.mark.parametrize("meter", METERS)
@pytest.mark.parametrize("tree", TREES)
def test_a_tree_pays_for_all_its_cpu_time(
    tree: str, meter: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAXWELL_METER", meter)
    for name in ("MAKEFLAGS", "MAKELEVEL"):  # A parent make would add output.
        monkeypatch.delenv(name, raising=False)
    program = [sys.executable, "-S", "-c", BURN + TREES[tree]]
    done = maxwell.run(program, budget="100 J", capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    counted_s = float(done.stdout)
    assert done.bill.cpu_ns / 1e9 == pytest.approx(counted_s, rel=SHARE, abs=STARTED_S)
    assert done.bill.energy_uj == done.report.record.model.cpu_energy_uj(done.bill.cpu_ns)
    assert counted_s > 0.05
    assert done.report.conservation_ok
