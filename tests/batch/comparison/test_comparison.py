"""A comparison counts the right rows and costs, and its intervals are the published ones."""

import csv

import pytest

from maxwell.batch.comparison.csv_format import comparison_csv
from maxwell.batch.comparison.groups import GROUPS_MAX
from maxwell.batch.comparison.share_intervals import (
    paired_interval,
    sample_of,
    share_interval,
    unpaired_interval,
)
from maxwell.errors import ConfigError
from maxwell.records.model_bill import ModelBill
from support.batch.comparison.compared_batch import compare, text


def bounds(estimate):
    return pytest.approx((estimate.low, estimate.high), abs=5e-4)


def test_intervals_match_published_examples():
    def shares(solved, tasks):
        return sample_of([1] * solved + [0] * (tasks - solved), 1)

    assert bounds(share_interval(shares(81, 263))) == (0.2553, 0.3662)
    assert bounds(share_interval(shares(0, 20))) == (0, 0.1611)
    assert bounds(unpaired_interval(shares(56, 70), shares(48, 80))) == (0.0524, 0.3339)
    assert bounds(paired_interval(sample_of([1] + [-1] * 7 + [0] * 13, 1))) == (-0.517, -0.026)


def test_only_tasks_scored_everywhere_count_and_extra_tries_do_not():
    comparison = compare(["s u", "is us", "u s", "s i", "s -", "s ui"])
    assert (comparison.compared_tasks, comparison.excluded_tasks) == (4, 2)
    a, b = comparison.groups
    assert (a.solved, a.cost_microusd, a.energy_per_solved_uj) == (3, 40, 133)
    assert (b.solved, b.cost_per_solved_microusd, b.energy_uj) == (1, 40, 400)
    assert (a.difference, b.difference.value, b.is_within_noise) == (None, -0.5, True)
    for note in ("2 tasks left out", "extra tries", "no judge", "unconfirmed", "within noise"):
        assert note in text(comparison)


def test_noise_is_explained_where_its_interval_excludes_zero():
    vary = {"m": list("abcdef")}
    comparison = compare(["s u u u u u"] * 6 + ["s s u u u u"] * 8, vary)
    second = comparison.groups[1]
    assert (second.is_within_noise, second.difference.high < 0) == (True, True)
    assert "within noise corrects for comparing several values" in text(comparison)
    assert "corrects" not in text(compare(["s u u u u u"], vary))


def test_interruptions_do_not_make_a_value_look_expensive():
    comparison = compare(["iis s"])
    assert [(g.cost_microusd, g.energy_uj) for g in comparison.groups] == [(10, 100)] * 2
    assert "the cost of 2 interrupted attempts is left out" in comparison.notes


def test_escalation_is_scored_after_its_last_step():
    comparison = compare(["us uu", "s u"], steps=2)
    assert [(g.runs, g.solved, g.energy_uj) for g in comparison.groups] == [
        (1, 1, 200),
        (1, 0, 200),
    ]


def test_identical_repetitions_add_no_certainty():
    once = compare(["s u", "s s", "u u"] * 8)
    twice = compare(["s s u u", "s s s s", "u u u u"] * 8, {"m": list("aabb")})
    assert bounds(twice.groups[1].share) == (once.groups[1].share.low, once.groups[1].share.high)
    assert twice.groups[1].difference.low == pytest.approx(once.groups[1].difference.low)
    assert twice.groups[1].is_within_noise is False


@pytest.mark.parametrize("task", ["s s", "u u", "s u"])
@pytest.mark.parametrize("count", [1, 30])
def test_uniform_results_have_intervals_of_some_width(task, count):
    comparison = compare([task] * count)
    last = comparison.groups[1]
    assert last.share.high - last.share.low > 0.1
    assert last.difference.high - last.difference.low > 0.1
    assert (last.cost_per_solved_microusd is None) == task.endswith("u")
    assert ("tied" in text(comparison)) == (task != "s u")


def test_lead_among_more_values_needs_more_evidence():
    assert not compare(["s u"] * 6 + ["s s"] * 20).groups[-1].is_within_noise
    many = compare(["s s s s u"] * 6 + ["s s s s s"] * 20, {"m": list("abcde")})
    assert many.groups[-1].is_within_noise


def test_one_value_and_no_scores():
    assert "best" not in text(compare(["s u"], {"m": ["a", "a"]}))
    assert "nothing to compare" in text(compare(["s -"]))
    assert b"a,0,0,0,,," in comparison_csv(compare(["s -"]))


def test_several_names_and_ordinary_columns():
    vary = {"m": ["a", "b"], "p": ["x", "y"]}
    tasks = ["u s u u", "s s s u"]
    assert compare(tasks, vary).groups[0].values == ("a", "y")
    assert [(g.tasks, g.solved) for g in compare(tasks, vary, by=["m"]).groups] == [(2, 3), (2, 1)]
    mixed = compare(tasks, vary, by=["odd,m"])
    assert mixed.groups[0].values == ("1", "a")
    assert "paired only in rows with the same odd" in text(mixed)
    plain = compare(["s", "u"] * 10, {}, by=["odd"])
    assert not plain.is_paired
    assert bounds(plain.groups[1].difference) == (-1, -0.6075)


@pytest.mark.parametrize("by", [[], ["nope"], ["id"]])
def test_unusable_columns_are_rejected(by):
    with pytest.raises(ConfigError):
        compare(["s"] * (GROUPS_MAX + 1), {}, by=by)


def test_estimated_energy_and_missing_prices_are_named():
    bill = ModelBill(provider="p", model="new", calls=2, energy_kind="default_estimate")
    shown = text(compare(["s u"], models=(bill,)))
    assert "within a factor of 20" in shown
    assert "not counted: the dollars of new" in shown


def test_values_stay_text():
    comparison = compare(["s u"], {"share": ["=1+1", "\x1b[2J"]})
    assert "\x1b" not in text(comparison)
    rows = list(csv.DictReader(comparison_csv(comparison).decode("utf-8-sig").splitlines()))
    assert (rows[0]["task_share"], rows[1]["difference"]) == ("'=1+1", "-1.0")


def test_unfinished_escalation_says_that_its_shares_are_too_high():
    stopped = compare(["s s", "s u", "u ui", "- -"], steps=2)
    assert [group.share.value for group in stopped.groups] == [1, 1]
    assert "too high: wrong answers in 2 tasks" in text(stopped)
    assert "too high" not in text(compare(["s uu", "s -"], steps=2))


def test_value_that_keeps_tasks_out_is_named():
    comparison = compare(["s i"] * 3 + ["s s"])
    assert comparison.compared_tasks == 1
    assert "runs that ended without a score: 3 of b" in text(comparison)
    assert "without a score" not in text(compare(["s -", "s s"]))


@pytest.mark.parametrize("by", [["m"], ["odd"]])
def test_misspelt_value_leaves_the_comparison_of_the_others(by):
    comparison = compare(["s i u", "s i s", "u - u", "s i i"], {"m": ["a", "typo", "b"]}, by=by)
    assert comparison.groups[:2] == compare(["s u", "s s", "u u", "s i"], by=by).groups
    assert (comparison.compared_tasks, comparison.excluded_tasks) == (3, 1)
    assert "left out, with no scored run: m=typo" in comparison.notes
    assert "a new batch with only the right one" in text(comparison)


def test_only_a_whole_value_without_any_verdict_is_left_out():
    vary = {"m": ["a", "b"], "p": ["x", "y"]}
    assert [group.runs for group in compare(["s u i i"], vary, by=["p"]).groups] == [1, 1]
    assert not compare(["s u s i"], vary, by=["p"]).compared_tasks
    assert not compare(["s s s i"], {"m": list("aabb")}).compared_tasks
    assert not compare(["s ui"], steps=2).compared_tasks
    assert not compare(["i i"]).compared_tasks


def test_long_values_that_differ_in_the_middle_stay_distinct():
    prompts = ["x" * 500 + word + "y" * 500 for word in ("brief", "exact")]
    shown = text(compare(["s u"], {"prompt": prompts}))
    assert "brief" in shown
    assert "exact" in shown


@pytest.mark.parametrize("parallel", [1, 2])
def test_shared_energy_of_a_model_server_is_noted(parallel):
    bill = ModelBill(provider="p", model="local", calls=2, energy_kind="server_cpu")
    shown = text(compare(["s u"], models=(bill,), parallel=parallel))
    assert ("--parallel 1" in shown) == (parallel > 1)
