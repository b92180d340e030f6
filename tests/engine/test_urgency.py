"""Tests that a guest that lowers its urgency yields contested slices but gets idle ones.

The fleets run in virtual time on one cell. Their funds are so low that the node raises all bids to
the reserve price.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from support.fleets import process, run
from support.guests import SPIN_FOREVER, program, write

pytestmark = [pytest.mark.slow, pytest.mark.native]

LOWER_URGENCY = "(drop (call $urgency (i32.const 100)))"
LOW_FUNDS = {"funds": "20 J", "horizon": "40 J"}


def energy_by_process(directory: Path, *names: str, **terms: object) -> dict[str, int]:
    """Runs busy loops for 100 ms of virtual time and returns each one's microjoules."""
    write(directory, "usual", program(SPIN_FOREVER))
    write(directory, "calm", program(LOWER_URGENCY + SPIN_FOREVER))
    fleet = [process(name, f"{name}.wasm", **LOW_FUNDS, **terms) for name in names]
    found = run(fleet, base=directory, duration="100 ms")
    return {name: found[name].energy_uj for name in names}


def test_lowered_urgency_yields_contested_slices(tmp_path: Path) -> None:
    found = energy_by_process(tmp_path, "usual", "calm")
    assert found["calm"] < found["usual"] / 20


def test_lowered_urgency_still_gets_idle_slices(tmp_path: Path) -> None:
    alone = energy_by_process(tmp_path, "calm")["calm"]
    assert alone == pytest.approx(energy_by_process(tmp_path, "usual")["usual"], rel=0.01)


def test_urgency_equal_to_configured_value_competes_normally(tmp_path: Path) -> None:
    found = energy_by_process(tmp_path, "usual", "calm", urgency=0.1)
    assert found["calm"] == pytest.approx(found["usual"], rel=0.3)
