"""The fixed seeds that CI runs, the faults that they catch, and their reproducibility."""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.simulation.__main__ import parse_seeds
from support.simulation.fixed_seeds import CI_SEEDS
from support.simulation.machine.programs import Compute, Script
from support.simulation.world import ViolationError, World

pytestmark = pytest.mark.tier("8")

TESTS = Path(__file__).resolve().parents[1]
SOURCE = TESTS.parent / "python"
PLANTED_FAULTS = {
    "billing": ("remote_calls.py", "-row.in_flight, -cost, -cost", "-row.in_flight, 0, -cost"),
    "recovery": ("recovery.py", "for_restart(prior,", "for_restart(row.prior,"),
    "term": ("holdings.py", "term=head.term + 1,", "term=head.term,"),
    "merge": ("merge.py", "=our + added", "=max(our, their)"),
    "total": ("batch_totals.py", "held = self._held_remotely[batch] + ", "held = "),
    "backoff": ("call_queue.py", "not_before_ns == due_ns", "not_before_ns < due_ns"),
    "gate": ("service.py", "takeover_gate = self", "takeover_gate = None"),
}
"""The name of a source file, some of its text, and a wrong replacement."""


def simulate(*arguments, source=SOURCE, **variables):
    environ = os.environ | {"PYTHONPATH": f"{source}:{TESTS}", **variables}
    command = [sys.executable, "-m", "support.simulation", *arguments, "--workers=1", "--stories=1"]
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.tier("test", cases=["1"])
@pytest.mark.tier("ci", cases=["2-8", "9-12", "13-17", "late-calls-in-the-total"])
@pytest.mark.parametrize(
    "seeds",
    [
        *CI_SEEDS,
        pytest.param("1580", id="call-of-a-replaced-attempt"),
        pytest.param("1800", id="exit-under-a-reused-name"),
        pytest.param("731920", id="last-task-below-the-mean-cost"),
        pytest.param("568197756", marks=pytest.mark.slow, id="late-calls-in-the-total"),
        *(f"{n}-{n + 19}" for n in range(18, 80, 20)),
    ],
)
def test_fixed_seeds_keep_the_invariants(seeds):
    run = simulate(seeds)
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"seeds: {len(parse_seeds(seeds))} passed, 0 failed" in run.stdout


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_spending_keeps_the_limits_that_the_fixed_seeds_do_not_reach():
    """These seeds bind an account, a job, a grant and a conversation."""
    run = simulate("18,27,42", "--story=spending")
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_fixed_seeds_catch_a_planted_fault(fault, tmp_path):
    name, right, wrong = PLANTED_FAULTS[fault]
    shutil.copytree(SOURCE, source := tmp_path / "python", symlinks=True)
    (path,) = (path for path in source.rglob(name) if path.read_text().count(right) == 1)
    path.write_text(path.read_text().replace(right, wrong))
    run = simulate(",".join(CI_SEEDS), "--exit-first", source=source)
    assert run.stdout.startswith("seed "), run.stdout + run.stderr
    assert simulate(run.stdout.split()[1]).returncode == 0, "the seed fails without the fault too"


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [
        (3, 4),
        range(5, 18),
    ],
)
def test_seeds_have_the_same_traces_in_any_process_and_order(seeds):
    first = simulate(",".join(map(str, seeds)), PYTHONHASHSEED="0")
    second = simulate(",".join(map(str, reversed(seeds))), PYTHONHASHSEED="random")
    assert first.stdout.splitlines()[-1].startswith("trace hash: ")
    assert first.stdout == second.stdout


@pytest.mark.parametrize("seeds", ["", "7-", "9-3", "x"])
def test_invalid_seeds_are_rejected(seeds):
    with pytest.raises(argparse.ArgumentTypeError, match="expected a seed or a range"):
        parse_seeds(seeds)


def test_violation_ends_a_run():
    async def charge_twice(world):
        (node,) = await world.cluster("a", is_member=False)
        await world.open_account(node, "lab", 50_000_000)
        await world.wait(await world.submit(node, "job", Script((Compute(1),)), account="lab"))
        node.ledger.expire("lab", 5_000_000)
        await world.until(lambda: False)

    with pytest.raises(ViolationError, match="billed once: account lab of a"):
        World().run(charge_twice)


def test_violation_at_an_awaited_event_fails_a_run():
    async def scenario(world):
        world.loop.call_later(1, world.fail, "planted", "a fault")
        await world.next_note("planted", timeout_s=2)

    with pytest.raises(ViolationError, match="planted"):
        World().run(scenario)
