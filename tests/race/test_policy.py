import math
import random

import pytest

from maxwell.lab.race_replay import Curve, Search, maxwell_race, sequential
from maxwell.race.policy import Policy
from maxwell.race.progress import Progress
from maxwell.race.standings import Standings

JOULE = 1_000_000


def simulate(curves, steps, *, slots=1, cost_uj=None):
    """Runs curves, which map a step to a value or None, and returns each one's number of steps."""
    trials = [Progress() for _ in curves]
    policy, turns, taken = Policy(trials, step_uj=JOULE), {}, [0] * len(curves)
    while sum(taken) < steps:
        while len(turns) < slots and (turn := policy.next_turn(turns)):
            turns[turn.trial] = turn
        assert turns
        for number, turn in list(turns.items()):
            taken[number] += 1
            value = curves[number](taken[number])
            effort_uj = JOULE if cost_uj is None else cost_uj[number]
            policy.record(turn, effort_uj, [] if value is None else [value])
            if turn.is_over(trials[number]):
                del turns[number]
    return taken


def learning(step):
    return 3 / math.sqrt(step)


@pytest.mark.parametrize("slots", [1, 2, 16])
@pytest.mark.parametrize(
    "loser",
    [
        lambda step: 3.0,
        lambda step: 3 - step * 1e-5,
        lambda step: math.nan,
        lambda step: -math.inf,
        lambda step: None,
        lambda step: 2.9 - step / 10 if step < 4 else None,
    ],
    ids=["flat", "creeping", "nan", "infinite", "silent", "hangs"],
)
def test_unproductive_trial_is_starved(loser, slots):
    lost, won = simulate([loser, learning], 400, slots=slots)
    assert won > 5 * lost


def test_cheaper_of_two_equal_curves_runs_more():
    expensive, cheap = simulate([learning, learning], 200, cost_uj=[4 * JOULE, JOULE])
    assert cheap > 3 * expensive


def test_slow_starter_is_revisited_and_overtakes():
    def late(step):
        return 3.0 if step < 12 else 3 * 0.8 ** (step - 12) - step / 100

    early, slow = simulate([lambda step: 1 + 1 / step, late], 400)
    assert slow > early


@pytest.mark.parametrize("slots", [1, 8])
def test_expensive_first_value_is_reached_despite_many_trials(slots):
    taken = simulate([lambda step: 1.0 if step >= 40 else None] * 100, 140, slots=slots)
    assert max(taken) >= 40


def test_idle_leader_does_not_hold_back_other_trials():
    policy = Policy([Progress(), Progress()], step_uj=JOULE)
    leader = policy.next_turn()
    policy.record(leader, 3 * JOULE, [3, 2, 1])
    policy.record(policy.next_turn([0], idle=[0]), 3 * JOULE, [9, 9, 9])
    assert policy.next_turn([0]) is None
    assert policy.next_turn([0], idle=[0]).trial == 1


@pytest.mark.parametrize("seed", range(5))
def test_allocation_ignores_scale_and_offset(seed):
    rng = random.Random(seed)
    tables = [[rng.randrange(99) + 999 // step for step in range(1, 300)] for _ in range(6)]

    def run(scale, offset):
        return simulate([lambda n, t=table: t[n] * scale + offset for table in tables], 200)

    assert run(1, 0) == run(2**-20, 0) == run(4, -(2**20))


def test_extreme_values_do_not_break_the_ranking():
    assert sum(simulate([lambda step: 1e308 * (-1) ** step, lambda step: 5e-324 / step], 50)) == 50


def test_no_trial_starts_without_room():
    policy = Policy([Progress(), Progress()], step_uj=JOULE)
    first = policy.next_turn()
    assert policy.next_turn([first.trial], may_start=False) is None
    assert policy.next_turn([first.trial]).trial == 1


def search_of(tables, target=-math.inf, *, startup_uj=0):
    curves = [Curve(startup_uj, 400 << 20, [5 * JOULE] * len(t), t) for t in tables]
    return Search(curves, target)


def race(tables, target=-math.inf, **options):
    maxwell_race(search := search_of(tables, target), **options)
    return search


def sweep(count, seed=0):
    levels = random.Random(seed).sample(range(count), count)
    return [[level / count + 1 / step for step in range(1, 41)] for level in levels]


EARLY = [0.5 + 0.5 / step for step in range(1, 41)]
LATE = [1 / (1 + 0.5 * max(0, step - 16)) for step in range(1, 41)]


def test_trial_on_course_for_the_target_runs_before_most_start():
    search = race([[40 - step for step in range(41)]] * 50, target=0)
    assert search.is_reached
    assert search.steps.count(0) > 40


@pytest.mark.parametrize("may_pause", [True, False])
@pytest.mark.parametrize("tables", [[EARLY, LATE], [LATE, EARLY]])
def test_slow_starter_wins_if_the_budget_is_ample(tables, may_pause):
    assert race(tables, budget_uj=10_000 * JOULE, may_pause=may_pause).best == LATE[-1]


def test_flat_trial_stops_early_if_the_budget_is_tight():
    assert race([EARLY, [2] * 40], budget_uj=400 * JOULE).steps[1] < 10


@pytest.mark.parametrize("may_pause", [True, False])
def test_race_without_a_target_finds_the_best_for_less(may_pause):
    sequential(complete := search_of(sweep(50)))
    search = race(sweep(50), may_pause=may_pause)
    assert search.best == complete.best
    assert search.used_uj < complete.used_uj / 2


@pytest.mark.parametrize("may_pause", [True, False])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))]
)
def test_restarts_reach_any_target_that_some_trial_reaches(seed, may_pause):
    rng = random.Random(seed)
    values = [*range(9), math.nan, math.inf]
    tables = [rng.choices(values, k=rng.randint(1, 40)) for _ in range(80)]
    tables[seed + 5] = [9] * 39 + [-1]
    assert race(tables, -1, may_pause=may_pause).is_reached
    assert not race(tables, -1, may_pause=may_pause, may_restart=False).is_reached


def test_each_trial_runs_longer_when_start_up_is_dear():
    def mean_steps(startup_uj):
        searches = [search_of(sweep(50, seed), 0.2, startup_uj=startup_uj) for seed in range(20)]
        for search in searches:
            maxwell_race(search)
        return sum(map(sum, (s.steps for s in searches))) / sum(
            50 - search.steps.count(0) for search in searches
        )

    assert mean_steps(200 * JOULE) > 1.5 * mean_steps(0)


@pytest.mark.parametrize(("rent_ratio", "stopped"), [(1e-6, []), (0.05, [0])])
def test_rent_decides_whether_a_weak_trial_waits_or_stops(rent_ratio, stopped):
    policy = Policy([Progress(), Progress()], step_uj=JOULE)
    policy.update_costs(rent_ratio=rent_ratio)
    policy.record(policy.next_turn(), 2 * JOULE, [2, 2])
    policy.record(policy.next_turn(), 9 * JOULE, EARLY[:9])
    assert [stop.trial for stop in policy.stops()] == stopped


def test_one_lucky_value_does_not_stop_a_better_trial():
    lucky = [0.9, 0.8, -50, *[0.8] * 37]
    assert race([lucky, EARLY]).steps[1] == 40


@pytest.mark.parametrize(("sign", "low", "high"), [(1, 0.9, 1), (-1, 0, 0)])
def test_correlation_of_early_and_late_values_is_learnt(sign, low, high):
    standings = Standings(None)
    for level in range(30):
        standings.advance(Progress(), JOULE, [99 + level] * 4 + [sign * level] * 12)
    assert low <= standings.correlation <= high


@pytest.mark.parametrize("may_pause", [True, False])
def test_no_trial_stops_before_its_minimum_of_reports(may_pause):
    trials = [Progress() for _ in range(5)]
    policy = Policy(trials, step_uj=JOULE, min_reports=15, may_pause=may_pause)
    policy.update_costs(rent_ratio=1)
    policy.restore(3, [(n * JOULE, value) for n, value in enumerate(EARLY, 1)], has_finished=True)
    while turn := policy.next_turn():
        policy.record(turn, JOULE, [2])
        policy.stops()
    assert [trial.reports for trial in trials] == [15, 15, 15, 40, 15]


@pytest.mark.slow
def test_decisions_score_only_resident_trials(monkeypatch):
    calls, score = [], Standings.score
    monkeypatch.setattr(Standings, "score", lambda *args: calls.append(1) or score(*args))
    search = race(sweep(1_000))
    assert len(calls) < 64 * sum(search.steps)
