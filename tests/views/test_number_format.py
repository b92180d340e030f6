"""Tests the accuracy and width of formatted numbers and text plots."""

from __future__ import annotations

import doctest
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.records import events, json_integers, run_directory
from maxwell.views import column_fitting, number_format, process_list_format


@pytest.mark.parametrize(
    "module",
    [column_fitting, json_integers, events, run_directory, process_list_format, number_format],
)
def test_doctests(module: ModuleType) -> None:
    results = doctest.testmod(module)
    assert results.attempted > 0
    assert results.failed == 0


@given(uj=st.integers(-(10**18), 10**18))
def test_energies_have_three_digits_and_a_unit(uj: int) -> None:
    shown = number_format.joules(uj)
    number, unit = shown.split(" ")
    assert unit in {"GJ", "MJ", "kJ", "J", "mJ", "µJ"}
    assert len(shown) <= 13
    factor = {"GJ": 1e15, "MJ": 1e12, "kJ": 1e9, "J": 1e6, "mJ": 1e3, "µJ": 1.0}[unit]
    assert float(number.replace(",", "")) * factor == pytest.approx(uj, rel=6e-3)


@given(ppm=st.integers(0, 10**12))
def test_formatted_price_is_accurate(ppm: int) -> None:
    assert float(number_format.price(ppm).replace(",", "")) == pytest.approx(
        ppm / 1e6, rel=1e-3, abs=6e-4
    )


@given(value=st.floats(0, 1e9))
def test_durations_are_short(value: float) -> None:
    assert len(number_format.seconds(value)) <= 10


@given(
    values=st.lists(st.floats(-1e12, 1e12), max_size=100),
    width=st.integers(1, 50),
    height=st.integers(1, 8),
)
def test_plots_have_requested_size(values: list[float], width: int, height: int) -> None:
    line = number_format.sparkline(values, width=width)
    assert len(line) == min(width, len(values))
    lines = number_format.curve(values, width=width, height=height)
    assert len(lines) == height
    assert {len(row) for row in lines} == {min(width, len(values))}


@given(values=st.lists(st.integers(0, 10**9), min_size=1, max_size=60), width=st.integers(1, 60))
def test_resampled_values_stay_within_input_range(values: list[int], width: int) -> None:
    bins = number_format.resample(values, width)
    assert len(bins) == min(width, len(values))
    assert min(values) <= min(bins) <= max(bins) <= max(values)
