"""The plot of a varied batch stays readable and valid, whatever its values are."""

from xml.etree import ElementTree as ET

from maxwell.batch.comparison.plot import comparison_svg
from maxwell.records.comparison import ComparedGroup, Comparison, Estimate

NOTE = "The energy is estimated."


def group(value, solved=50, cost_microusd=0, *, runs=100):
    share = solved / 100
    return ComparedGroup(
        values=(value,),
        tasks=runs,
        runs=runs,
        solved=solved,
        share=Estimate(share, share - 0.1, share + 0.1) if runs else None,
        difference=None,
        is_within_noise=None,
        cost_microusd=cost_microusd,
        energy_uj=runs * 700_000_000,
        cost_per_solved_microusd=None,
        energy_per_solved_uj=None,
    )


def plot(*groups):
    comparison = Comparison(
        columns=("model",),
        groups=groups,
        is_paired=True,
        compared_tasks=groups[0].tasks,
        excluded_tasks=3,
        is_energy_estimated=True,
        has_uncounted_calls=False,
        notes=(NOTE,),
    )
    return comparison_svg(comparison)


def texts(*groups):
    return {node.text for node in ET.fromstring(plot(*groups)).findall(".//{*}text")}


def test_free_models_are_plotted_against_joules_and_equal_points_share_a_label():
    shown = texts(group("a", 80), group("b"), group("c"))
    assert {"energy per task (J)", "700", "1", "2, 3", "1. a", "3. c", NOTE} <= shown


def test_distant_prices_get_a_logarithmic_axis():
    shown = texts(group("large", 80, 100_000_000), group("small", 50, 100_000))
    assert {"cost of model calls per task (USD), logarithmic", "0.001"} <= shown


def test_values_stay_text_and_long_ones_stay_distinct():
    prompts = ["x" * 500 + word + "y" * 500 for word in ("brief", "exact")]
    shown = texts(*map(group, ["<script>&", r"$\frac$", "\x00\x1b\n\uffff", "", *prompts]))
    assert {"1. <script>&", r"2. $\frac$", r"3. \x00\x1b\n\uffff", '4. ""'} <= shown
    assert all(word in "".join(shown) for word in ("brief", "exact"))
    assert max(map(len, shown)) < 50


def test_values_that_do_not_fit_are_counted():
    shown = texts(*(group(f"v{number}") for number in range(1_000)))
    assert {"Tasks: 100 compared, 3 left out; showing the best 30 of 1,000 values", "1–30"} <= shown


def test_batch_without_compared_tasks_says_so():
    assert "Tasks: 0 compared, 3 left out" in texts(group("a", 0, runs=0), group("b", 0, runs=0))
