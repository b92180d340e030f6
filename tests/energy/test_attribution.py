"""Tests that energy attribution and apportionment preserve totals exactly."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.energy import EnergySplit, NodeReading, attribute, unattributed_warning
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
