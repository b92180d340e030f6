"""Tests that energy attribution and apportionment preserve totals exactly."""

from __future__ import annotations

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.energy import EnergySplit, NodeReading, apportion, attribute, unattributed_warning
from maxwell.errors import EnergyError

UJ = st.integers(0, 10**15)


def reading(metered: int, idle: int) -> NodeReading:
    return NodeReading(
        metered_uj=metered, idle_uj=idle, system_cpu_ns=0, interval_uj=0, provenance="modelled"
    )


@given(metered=UJ, idle=UJ, processes=UJ, system=UJ)
def test_energy_components_sum_to_metered_total(
    metered: int, idle: int, processes: int, system: int
) -> None:
    split = attribute(reading(metered, idle), processes, system)
    assert split.metered == split.processes + split.idle + split.system + split.unattributed
    assert split.active_uj == max(0, metered - idle)
    assert split.unattributed_ppm >= 0


def test_negative_energy_is_rejected() -> None:
    with pytest.raises(EnergyError):
        attribute(reading(1, 0), -1, 0)


@pytest.mark.parametrize(
    ("unattributed", "provenance", "message"),
    [
        (0, "modelled", None),
        (5, "modelled", None),
        (-5, "modelled", None),
        (6, "modelled", "scheduler overhead"),
        (6, "silicon", "includes other programs"),
        (-6, "modelled", "exceed the metered energy"),
    ],
)
def test_unattributed_energy_above_five_percent_warns(
    unattributed: int, provenance: str, message: str | None
) -> None:
    split = EnergySplit(
        metered=150, processes=90 - unattributed, idle=50, system=10, unattributed=unattributed
    )
    warning = unattributed_warning(split, provenance=provenance)
    if message is None:
        assert warning is None
    else:
        assert warning is not None
        assert message in warning
        assert "6.0 %" in warning


@given(total=st.integers(0, 10**12), weights=st.lists(st.integers(0, 10**9), min_size=1))
def test_apportionment(total: int, weights: list[int]) -> None:
    """Parts sum to the total, are within one unit of quota and are monotone in weight."""
    parts = apportion(total, weights)
    assert sum(parts) == total
    shares = weights if sum(weights) else [1] * len(weights)
    for part, share in zip(parts, shares, strict=True):
        quota = Fraction(total * share, sum(shares))
        assert quota - 1 < part < quota + 1
    order = sorted(range(len(parts)), key=lambda i: (shares[i], -i))
    assert [parts[i] for i in order] == sorted(parts)


def test_apportionment_edge_cases() -> None:
    assert apportion(0, []) == []
    assert apportion(5, [1, 1]) == [3, 2]  # ties to the lower index
    for total, weights in ((1, []), (-1, [1]), (1, [-1])):
        with pytest.raises(EnergyError):
            apportion(total, weights)
