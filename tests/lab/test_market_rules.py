"""Checks small market simulations against theory, and tests their output.

With demand elasticity e, doubling efficiency multiplies energy use by 2^(e - 1), or by 1 under a
cap. Equal incomes get equal shares. Splitting an account games stride scheduling.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from maxwell.lab import agent_policy_comparison
from maxwell.lab.auction_fairness import (
    ACCOUNTS,
    PARTS,
    SILENT,
    STRATEGIES,
    economy,
    market,
    stride,
)
from maxwell.lab.market_experiment_plot import figure_svg
from maxwell.lab.market_experiment_report import Finding
from maxwell.lab.rebound_effect import ELASTICITIES, jevons, simulate_demand
from support.program import assert_refused, maxwell

pytestmark = pytest.mark.slow


def figures(found: Finding) -> dict[str, tuple[float | None, ...]]:
    return {row.name: row.figures for row in found.rows}


@pytest.mark.parametrize("elasticity", ELASTICITIES)
def test_energy_follows_elasticity_unless_capped(elasticity: float) -> None:
    for is_capped, expected, near in ((True, 1.0, 0.01), (False, 2 ** (elasticity - 1), 0.1)):
        before, after = (
            simulate_demand(1, elasticity, efficiency, epochs=60, is_capped=is_capped)
            for efficiency in (1, 2)
        )
        assert after.joules / before.joules == pytest.approx(expected, rel=near)
        assert after.work / before.work == pytest.approx(2 * expected, rel=near)


@pytest.mark.native
def test_the_node_under_a_cap_uses_the_same_joules_for_twice_the_work() -> None:
    joules, work = figures(jevons([1], epochs=20))["node, cap"]
    assert joules == pytest.approx(1, abs=0.01)
    assert work is not None
    assert 1.8 < work < 2.1


def test_overstating_and_splitting_gain_under_stride_and_not_in_the_market() -> None:
    equal, turns = [1.0] * ACCOUNTS, 20_000
    always = STRATEGIES["always urgent"]
    honest = market(1, equal, turns=turns)
    assert min(honest.served) > 0.8 * turns / ACCOUNTS
    for out, limit in (
        (market(1, equal, turns=turns, declares=always), 0.7),
        (market(1, equal, turns=turns, parts=PARTS), 1.05),
        # A calm account gains little by not bidding.
        (market(1, equal, turns=turns, declares=STRATEGIES[SILENT]), 1.1),
    ):
        assert out.value[0] < limit * honest.value[0]
    fair = stride(1, turns=turns).value[0]
    assert stride(1, turns=turns, declares=always).value[0] > 1.2 * fair
    assert stride(1, turns=turns, parts=PARTS).value[0] > 1.2 * fair


@pytest.mark.native
def test_quality_weighting_increases_bits_per_joule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        agent_policy_comparison, "SIDES", ("equal shares", "market", "market, weighed")
    )
    found = figures(agent_policy_comparison.information([1]))
    assert (found["equal shares"][3] or 0) > 0.9
    assert (found["market, weighed"][0] or 0) > (found["market"][0] or 0) > 0


def test_economy_command_writes_results_and_limitations(tmp_path: Path) -> None:
    out = tmp_path / "found"
    line = ("lab", "economy", "--turns", "1000", "--out", str(out))
    for _ in range(2):  # The second run overwrites the first run's output.
        done = maxwell(*line, cwd=tmp_path)
        assert done.code == 0, done.err
    assert b"limit: a simulation of 12 accounts" in done.out
    data = json.loads((out / "figures.json").read_text())
    assert set(data["rows"]) >= {"equal incomes", "always urgent"}
    assert (out / "figure.svg").read_bytes().startswith(b"<?xml")
    assert "Limits:" in (out / "table.md").read_text()
    assert_refused(maxwell("lab", "jevons", "--seeds", "1,x", cwd=tmp_path), 2, "--seeds")


def test_plot_is_reproducible() -> None:
    found = economy([1], turns=1_000)
    assert figure_svg(found) == figure_svg(found)


def test_json_has_the_wording_of_the_table() -> None:
    found = economy([1], turns=1_000)
    data = json.loads(json.dumps(found.to_json()))
    assert data["columns"][:3] == ["smallest share", "p99 wait", "longest wait"]
    assert (data["says"], data["limits"]) == (list(found.says), list(found.limits))
    assert found.markdown().startswith("|  | smallest share | p99 wait | longest wait |")
