"""Tests the scripts in `examples/agents`, which `make run` runs."""

import csv
import importlib
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from support.program import HANG_S

SCRIPT = Path(__file__).parents[3] / "examples/agents/run.sh"


@pytest.mark.slow  # CI runs this example in `make run`.
def test_whole_crowd_finishes_and_the_high_bidder_pays_at_most_its_bid(tmp_path):
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    out = subprocess.check_output([SCRIPT], cwd=tmp_path, env=environ, text=True, timeout=HANG_S)
    assert re.search(r"^patient +7 +35 ", out, re.MULTILINE)
    urgent = re.search(r"^urgent +1 +5 +\S+ s +(\S+)$", out, re.MULTILINE)
    assert urgent
    waits = dict(re.findall(r"^(\w+) +\d+ +\d+ +(\S+ s) ", out, re.MULTILINE))
    assert f"An urgent call waited {waits['urgent']}, and a patient one {waits['patient']}." in out
    assert "Agents stopped for looping: 2." in out
    # On a busy machine, the agents are too slow to reach the limit and nobody pays a premium.
    # simulation/test_call_auction.py and conformance/calls/test_rate_limits.py test the premium.
    assert 1 <= float(urgent[1]) <= 8


@pytest.mark.slow  # CI runs this example in `make run`.
def test_batches_compete_for_the_same_calls_with_and_without_weights(tmp_path):
    environ = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    command = [sys.executable, SCRIPT.with_name("compete.py")]
    out = subprocess.check_output(command, cwd=tmp_path, env=environ, text=True, timeout=HANG_S)
    rows = re.findall(r"^(\w+) +(\d+) +\d+ % +(\d+) +(\d+) +\d+ % +(\d+)$", out, re.MULTILINE)
    table = {name: [int(figure) for figure in figures] for name, *figures in rows}
    calls, before, weighted_calls, after = total = table.pop("total")
    assert total == [sum(column) for column in zip(*table.values(), strict=True)]
    assert calls == weighted_calls
    assert table["cheap"][1::2] == table["cheap"][::2], "each call solves a task"
    assert table["looping"][1::2] == [0, 0]
    # The gain depends on how quickly this machine starts tasks. The simulation tests its size.
    assert f"solved {after} tasks instead of {before}" in out or "is chance" in out
    assert not list(tmp_path.glob("runs"))


@pytest.mark.parametrize(
    ("cheap", "behind", "is_complete", "expected"),
    [
        (60, {"looping"}, True, "The same 90 calls solved 60 tasks instead of 30: 30 more."),
        (30, {"looping"}, True, "The same 90 calls solved 30 tasks instead of 30: no gain."),
        (20, {"looping"}, True, "The same 90 calls solved 20 tasks instead of 30: no gain."),
        (60, set(), True, "so any difference is chance."),
        (60, {"looping"}, False, "so the results cannot be compared."),
    ],
)
def test_competition_claims_only_a_gain_that_it_measured(
    monkeypatch, cheap, behind, is_complete, expected
):
    monkeypatch.syspath_prepend(SCRIPT.parent)
    compete = importlib.import_module("compete")

    def result(cheap, behind, is_complete):
        calls = Counter(cheap=cheap, looping=90 - cheap)
        return compete.Result(calls, Counter(cheap=cheap), frozenset(behind), is_complete)

    *_, last = compete.conclusion(result(30, (), True), result(cheap, behind, is_complete))
    assert last.endswith(expected)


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
