"""The escalation benchmark's baseline is the most accurate model that the budget covers."""

import gzip
import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

pytestmark = pytest.mark.slow

BENCHES = Path(__file__).resolve().parents[2] / "benches"
RECORDS = {
    "top": [[[1, 10]], [[1, 10]], [[1, 10]], [[1, 10]]],
    "incomplete": [[[1, 3]], [[1, 3]], [[1, 3]], []],
    "wasteful": [[[1, 2]], [[1, 2]], [[0, 2]], [[0, 2]]],
    "thrifty": [[[1, 1]], [[1, 1]], [[0, 1]], [[0, 1]]],
    "cheapest": [[[1, 0.1]], [[0, 0.1]], [[0, 0.1]], [[0, 0.1]]],
}
# Benchmarks import each other as scripts, under names that packages of the tests also have.
SCRIPT = """
import pathlib, sys, escalation
runs = escalation.recorded(pathlib.Path(sys.argv[1]), "data")
for total_microusd in sys.argv[2:]:
    escalation.report_baseline("data", runs, int(total_microusd))
"""


def test_baseline_is_the_most_accurate_model_that_the_budget_covers(tmp_path):
    (tmp_path / "data.json.gz").write_bytes(gzip.compress(json.dumps(RECORDS).encode()))
    # A recorded dollar is 100,000 µUSD in the replay.
    expected = {
        399_999: ("cheapest", 25, 40_000),
        1_199_999: ("thrifty", 50, 400_000),  # The cheaper model wins a tie.
        1_200_000: ("incomplete", 75, 1_200_000),  # A missing attempt fails at the mean cost.
        4_000_000: ("top", 100, 4_000_000),
    }
    command = [sys.executable, "-c", SCRIPT, tmp_path, *map(str, expected)]
    output = subprocess.check_output(command, cwd=BENCHES, timeout=HANG_S)
    reported = {
        row["total_microusd"]: (row["model"], row["value"], row["invoice_microusd"])
        for row in map(json.loads, output.splitlines())
    }
    assert reported == expected
