"""Tests the scripts in `examples/agents`, which `make run` runs."""

import csv
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

SCRIPT = Path(__file__).parents[2] / "examples/agents/run.sh"


@pytest.mark.slow  # CI runs this example in `make run`.
def test_whole_crowd_finishes_and_the_high_bidder_pays_at_most_its_bid(tmp_path):
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    out = subprocess.check_output([SCRIPT], cwd=tmp_path, env=environ, text=True, timeout=HANG_S)
    assert re.search(r"^patient +7 +35 ", out, re.MULTILINE)
    urgent = re.search(r"^urgent +1 +5 +\S+ s +(\S+)$", out, re.MULTILINE)
    assert urgent
    # On a busy machine, the agents are too slow to reach the limit and nobody pays a premium.
    # simulation/test_call_auction.py and conformance/test_rate_limits.py test the premium.
    assert 1 <= float(urgent[1]) <= 8


@pytest.mark.slow
def test_escalation_reports_exports_and_plots_each_step(tmp_path):
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    script, run = SCRIPT.with_name("escalate.sh"), tmp_path / "runs/sums-1"
    out = subprocess.check_output(
        [script], cwd=tmp_path, env=environ, text=True, stderr=subprocess.STDOUT, timeout=HANG_S
    )
    rows = list(csv.DictReader((run / "results.csv").read_text("utf-8-sig").splitlines()))

    def total(column):
        return sum(int(row[column]) for row in rows)

    for step, attempts, solved in ((1, 12, 8), (2, 4, 3), (3, 1, 1)):
        assert re.search(rf"step {step}, \S+ {attempts} attempts? solved {solved} for \S+ USD", out)
        assert (total(f"step_{step}_attempts"), total(f"step_{step}_solved")) == (attempts, solved)
    for unit in ("cost_microusd", "energy_uj"):
        assert sum(total(f"step_{step}_{unit}") for step in (1, 2, 3)) == total(unit) > 0
    assert "step 3, model=gpt-4.1" in (run / "solved.svg").read_text()
