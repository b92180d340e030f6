"""Tests that a guest that lowers its urgency yields contested slices but gets idle ones.

The fleets run in virtual time on one cell. Their funds are so low that the node raises all bids to
the reserve price.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from support.fleets import process, run
from support.guests import SPIN_FOREVER, program, write

pytestmark = pytest.mark.native

CALM = "(drop (call $urgency (i32.const 100)))"
POOR = {"funds": "20 J", "horizon": "40 J"}


def shares(folder: Path, *names: str, **terms: object) -> dict[str, int]:
    """Runs busy loops for 100 ms of virtual time and returns each one's microjoules."""
    write(folder, "usual", program(SPIN_FOREVER))
    write(folder, "calm", program(CALM + SPIN_FOREVER))
    fleet = [process(name, f"{name}.wasm", **POOR, **terms) for name in names]
    found = run(fleet, base=folder, duration="100 ms")
    return {name: found[name].energy_uj for name in names}


def test_the_calm_leave_contested_slices_to_others(tmp_path: Path) -> None:
    found = shares(tmp_path, "usual", "calm")
    assert found["calm"] < found["usual"] / 20


def test_the_calm_get_slices_that_nobody_else_wants(tmp_path: Path) -> None:
    alone = shares(tmp_path, "calm")["calm"]
    assert alone == pytest.approx(shares(tmp_path, "usual")["usual"], rel=0.01)


def test_who_is_always_so_calm_races_like_others(tmp_path: Path) -> None:
    found = shares(tmp_path, "usual", "calm", urgency=0.1)
    assert found["calm"] == pytest.approx(found["usual"], rel=0.3)
