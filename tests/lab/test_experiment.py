"""End-to-end tests of the scientist-vs-leech experiment.

All schedulers must compute the same results, only the market may bankrupt leeches, and no process
may be leaked. Runs use a few joules on one core. The CPU time of a result varies with the host's
load, so assertions use counts and shares of one run's energy, never the speed of two runs.
"""

from __future__ import annotations

import importlib.util
import json
import os
import signal
from pathlib import Path
from typing import Any, cast

import jsonschema
import pytest
from msgspec.structs import replace

from maxwell.config.schema import NodeConfig
from maxwell.energy import EnergyModel
from maxwell.engine.drivers.wasm.calibration import energy_model
from maxwell.engine.runner.fleet import run_fleet
from maxwell.errors import LabError
from maxwell.lab import Experiment, Plan, maxwell_runner, scheduler_comparison, scientist_vs_leech
from maxwell.lab import experiment_workload as plans
from maxwell.lab.scheduler_comparison import run_side, solo_cost
from maxwell.lab.scheduler_comparison_result import SideName
from maxwell.util.primes import is_prime
from support.cli.invocation import Maxwell, here, maxwell
from support.program import await_true, cells_of, children_of, is_running, started

pytestmark = [pytest.mark.native, pytest.mark.slow]

__all__ = ["here", "maxwell"]  # CLI fixtures.

SCHEMA_FILE = Path(__file__).resolve().parents[2] / "docs/reference/scientist-vs-leech.schema.json"


def padded_cost(plan: Plan, model: EnergyModel) -> int:
    """Returns a cost per result that still holds if the host slows down after calibration."""
    return 4 * solo_cost(plan, model)


@pytest.fixture(scope="module")
def model() -> EnergyModel:
    return energy_model(NodeConfig(cells=1), cells=1)


@pytest.fixture(scope="module")
def pays_credits(model):
    """The reward per result: twice its padded cost on this machine."""
    return plans.PAYS_OVER_COST * padded_cost(Plan(leeches=0, seed=4, cores=1), model)


@pytest.fixture(scope="module")
def found() -> Experiment:
    """A small experiment with one imitator, shared by several tests."""
    plan = Plan(
        leeches=1,
        seed=3,
        kind="imitator",
        cores=1,
        joules_per_core=4.0,
        others_joules_per_core=100.0,
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scheduler_comparison, "solo_cost", padded_cost)
        return scientist_vs_leech(plan, sides=("market", "metered", "allowance"))


@pytest.mark.tier("ci", cases=["miner"])
@pytest.mark.parametrize("kind", ["imitator", "miner"])
def test_market_bankrupts_leech(
    model: EnergyModel, pays_credits: int, kind: plans.Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leech's share of CPU time depends on the processor, so the run lasts until it exits."""

    def run_until_an_exit(fleet, *, until, **options):
        scientist, leech = fleet.processes
        return run_fleet(
            replace(fleet, processes=(scientist, replace(leech, funds_uj=50_000))),
            until=lambda view: until(view) or any(p.outcome for p in view.processes),
            **options,
        )

    monkeypatch.setattr(maxwell_runner, "run_fleet", run_until_an_exit)
    plan = Plan(leeches=1, seed=4, kind=kind, cores=1, joules_per_core=200.0)
    side = run_side("market", plan, model, pays_credits=pays_credits)
    assert side.outcomes == {"scientist": {"survived": 1}, kind: {"bankrupt": 1}}
    _, leech = side.guests
    assert side.parasites_uj < 150_000 + leech.results * pays_credits


def test_leech_survives_fair_scheduler(found: Experiment) -> None:
    market, metered = found.sides["market"], found.sides["metered"]
    assert metered.outcomes == {"scientist": {"survived": 1}, "imitator": {"survived": 1}}
    assert market.outcomes["scientist"] == {"survived": 1}
    _, imitator = market.guests
    lucky_share = imitator.results * found.pays_credits / market.energy_uj
    assert market.parasite_share - lucky_share < 0.2 < metered.parasite_share
    assert market.energy_uj >= found.target_uj
    assert metered.energy_uj >= found.target_uj


def test_the_ratio_at_equal_speed_is_between_one_and_its_ceiling(found: Experiment) -> None:
    """Without the host's speed in each run, the ratio compares the scientist's energy shares."""
    market, metered = found.sides["market"], found.sides["metered"]
    ours, theirs = (side.results / side.guests[0].energy_uj for side in (market, metered))
    ratio = found.results_per_joule_ratio
    assert ratio is not None
    # This equals `found.ceiling` if Linux splits the core evenly.
    ceiling = 1 / (1 - metered.parasite_share)
    assert 1 < ratio * theirs / ours < ceiling
    assert found.pays_credits == 2 * found.solo_uj_per_result


def test_imitator_is_blocked_after_wrong_answers(found: Experiment) -> None:
    for side in found.sides.values():
        (imitator,) = [guest for guest in side.guests if guest.kind == "imitator"]
        (scientist,) = [guest for guest in side.guests if guest.kind == "scientist"]
        assert scientist.wrong == 0
        assert imitator.wrong <= 17 + imitator.results
        assert imitator.results + scientist.results == side.results


def test_equal_budget_also_stops_scientist(found: Experiment) -> None:
    allowance = found.sides["allowance"]
    assert allowance.outcomes == {"scientist": {"stopped": 1}, "imitator": {"stopped": 1}}
    assert 2 * plans.FUNDS_UJ <= allowance.energy_uj < found.others_target_uj
    assert allowance.results > 0


def test_results_match_schema(found: Experiment) -> None:
    schema = json.loads(SCHEMA_FILE.read_text(encoding="utf-8"))
    data = json.loads(json.dumps(found.to_json()))
    cast(Any, jsonschema).Draft202012Validator(schema).validate(data)
    assert set(data["baselines"]) == {"metered", "allowance"}


def test_all_schedulers_find_same_primes(model: EnergyModel, pays_credits: int) -> None:
    """Compares both engines, metered and unmetered, against a Python oracle.

    Each run lasts until it has enough primes.
    """
    plan = Plan(leeches=1, seed=5, kind="spin", cores=1, joules_per_core=1.2)
    primes: dict[str, list[int]] = {}
    sides: tuple[SideName, ...] = ("market", "metered", "unmetered", "stride", "quota")
    for side in sides:
        kept: dict[str, list[int]] = {}
        run_side(side, plan, model, pays_credits=pays_credits, keep=kept, results_min=21)
        assert set(kept) == {"scientist-1"}
        primes[side] = kept["scientist-1"]
    longest = max(primes.values(), key=len)
    assert longest == [n for n in range(plan.first, longest[-1] + 1) if is_prime(n)]
    for side, found in primes.items():
        assert len(found) > 20, side
        assert found == longest[: len(found)], side


def test_unexpected_guest_exit_is_an_error(
    model: EnergyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(plans.MODULES, "scientist", "samples:hello.wasm")
    plan = Plan(leeches=0, seed=1, cores=1, joules_per_core=1.0)
    with pytest.raises(LabError) as caught:
        run_side("metered", plan, model, pays_credits=0)
    assert caught.value.code == "MX1951"
    assert "scientist-1 exited unexpectedly" in str(caught.value)


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (("--leeches", "-1"), "leeches"),
        (("--leeches", "65"), "leeches"),
        (("--leeches", "one"), "leeches"),
        (("--seed", "-1"), "seed"),
        (("--seed", "18446744073709551616"), "seed"),
        (("--kind", "banker"), "kind"),
        (("--joules-per-core", "nan"), "joules"),
        (("--joules-per-core", "1e99"), "joules"),
        (("--quick", "--joules-per-core", "3"), "quick"),
        (("--cores", "0"), "cores"),
        (("--side", "lottery"), "side"),
    ],
)
def test_invalid_arguments_are_rejected(
    maxwell: Maxwell, arguments: tuple[str, ...], word: str
) -> None:
    done = maxwell("lab", "scientist-vs-leech", *arguments)
    assert done.code == 2
    assert done.out == ""
    assert "error: " in done.err
    assert "hint: " in done.err
    assert word in done.err


@pytest.mark.parametrize("option", ["--leeches", "--seeds"])
def test_invalid_sweep_arguments_are_rejected(
    maxwell: Maxwell, tmp_path: Path, option: str
) -> None:
    done = maxwell("lab", "leech-sweep", option, "1,-2", "--out", str(tmp_path / "out"))
    assert done.code == 2
    assert "MX1006" in done.err


def test_missing_wasmtime_gives_install_hint(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_spec(name: str, package: str | None = None) -> None:
        del name, package

    monkeypatch.setattr(importlib.util, "find_spec", find_spec)
    done = maxwell("lab", "scientist-vs-leech")
    assert done.code == 125
    assert "MX1950" in done.err
    assert " pip install " in done.err
    assert "wasmtime>=" in done.err


def test_sweep_writes_table_json_and_plot(maxwell: Maxwell, tmp_path: Path) -> None:
    done = maxwell(
        "lab", "leech-sweep", "--leeches", "0", "--seeds", "4", "--cores", "1", "--no-each-kind",
        "--joules-per-core", "0.6", "--side", "market", "--side", "metered",
        "--out", str(tmp_path / "out"),
    )  # fmt: skip
    assert done.code == 0, done.err
    assert "| 0 | mixed | metered | " in done.out
    data = json.loads((tmp_path / "out/figures.json").read_text())
    assert data["schema"] == "maxwell.lab.leech-sweep/1"
    assert data["runs"][0]["seed"] == "4"
    assert (tmp_path / "out/ratio.svg").read_bytes().startswith(b"<?xml")
    assert (tmp_path / "out/table.md").read_text() == done.out


ENDLESS = (
    "lab", "scientist-vs-leech", "--side", "metered", "--cores", "1", "--leeches", "2",
    "--kind", "spin", "--joules-per-core", "600", "--json",
)  # fmt: skip


def guests_of(pid: int) -> list[int]:
    """Returns the PIDs of the current baseline's guests, which are the zygote's children."""
    engines = children_of(pid, b"maxwell.lab.zygote")
    return [guest for engine in engines for guest in children_of(engine)]


@pytest.mark.parametrize(
    ("number", "code"),
    [(signal.SIGINT, 130), (signal.SIGTERM, 130), (signal.SIGKILL, -signal.SIGKILL)],
)
def test_no_guest_outlives_the_experiment(
    tmp_path: Path, number: signal.Signals, code: int
) -> None:
    with started(*ENDLESS, cwd=tmp_path) as lab:
        # Wait past the calibration run, which has only one guest.
        await_true("three guests", lambda: len(guests_of(lab.pid)) == 3, while_runs=lab)
        guests = guests_of(lab.pid)
        os.kill(lab.pid, number)
        assert lab.wait() == code
        await_true("all ended", lambda: not any(is_running(guest) for guest in guests))
    if number is not signal.SIGKILL:
        data = json.loads((tmp_path / "stdout").read_text())
        assert data["interrupted"] is True
        assert data["results_per_joule_ratio"] is None
        assert "Traceback" not in (tmp_path / "stderr").read_text()


def test_the_market_settles_before_an_experiment_is_interrupted(tmp_path: Path) -> None:
    arguments = [word if word != "metered" else "market" for word in ENDLESS]
    with started(*arguments, cwd=tmp_path) as lab:
        await_true("a cell", lambda: cells_of(lab.pid), while_runs=lab)
        cells = cells_of(lab.pid)
        os.kill(lab.pid, signal.SIGINT)
        assert lab.wait() == 130
        assert not any(is_running(cell) for cell in cells)
    assert json.loads((tmp_path / "stdout").read_text())["interrupted"] is True
