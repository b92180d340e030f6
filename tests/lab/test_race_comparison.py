import json

import pytest

from maxwell.lab import race_replay
from maxwell.lab.race_comparison import SIDES, STRATEGIES, geometric_interval
from maxwell.lab.race_replay import Curve, Search
from support.conformance.deployment import output_of

JOULE = 1_000_000
RENT_PER_S = 2_000 + 400 * 10


def curve(*values):
    return Curve(10 * JOULE, 10 << 20, [5 * JOULE] * len(values), values)


def test_replay_charges_start_up_once_and_rent_for_every_live_trial():
    search = Search([curve(4, 3), curve(2, 1)], target=1)
    race_replay.equal_shares(search)
    # The four steps take 3, 3, 1 and 1 seconds, with 1, 2, 2 and 1 processes alive.
    assert search.used_uj == 40 * JOULE + (3 + 6 + 2 + 1) * RENT_PER_S


@pytest.mark.parametrize("name", STRATEGIES)
def test_every_strategy_finds_a_winner_that_starts_badly(name):
    search = Search([curve(*[1] * 20)] * 8 + [curve(*[9] * 19, 0)], target=0)
    STRATEGIES[name].run(search)
    assert search.is_reached


def test_interval_matches_a_table_of_students_t():
    # The decimal logarithms have mean 1 and standard deviation 1, and t(2) is 4.303.
    factor = 10 ** (4.303 / 3**0.5)
    assert geometric_interval([1, 10, 100]) == pytest.approx((10 / factor, 10 * factor))
    assert geometric_interval([1]) is None


@pytest.mark.slow
def test_experiment_reports_replayed_and_live_results(tmp_path):
    options = ("--configurations", 3, "--steps", 4, "--orders", 2, "--live", 1)
    result = json.loads(output_of("lab", "race", *options, "--json", "--out", tmp_path))
    rows = result["rows"]
    assert all(joules > 0 for name in STRATEGIES for joules in rows[name])
    for name in SIDES:
        assert rows[f"live with own CPU: {name}"][0] > rows[f"live: {name}"][0] > 0
        assert rows[f"same orders replayed: {name}"][0] > 0
        low, high = result["intervals"][name][0]
        assert low <= rows[name][0] <= high
        assert any(f"{name} reached 1 of 1 targets" in line for line in result["says"])
    assert (tmp_path / "figure.svg").exists()
