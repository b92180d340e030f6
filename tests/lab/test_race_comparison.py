import json

import pytest

from conformance.deployment import output_of
from maxwell.lab import race_replay
from maxwell.lab.race_comparison import STRATEGIES
from maxwell.lab.race_replay import Curve, Search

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


@pytest.mark.extended
def test_experiment_reports_replayed_and_live_results(tmp_path):
    options = ("--configurations", 3, "--steps", 4, "--orders", 2, "--live", 1)
    rows = json.loads(output_of("lab", "race", *options, "--json", "--out", tmp_path))["rows"]
    assert all(joules > 0 for name in STRATEGIES for joules in rows[name])
    assert rows["live: maxwell race"][0] > 0
    assert rows["live: Optuna ASHA"][0] > 0
    assert (tmp_path / "figure.svg").exists()
