"""`maxwell lab auction` draws its conclusion from the times in its table."""

from __future__ import annotations

import pytest

from maxwell.lab.auction_speed import auction_speed

pytestmark = pytest.mark.native


def test_conclusion_compares_the_largest_auction_with_the_smallest() -> None:
    finding = auction_speed([1], bidders=2_500, on_run=lambda _case, _seed: None)
    assert [row.name for row in finding.rows] == ["100 bidders", "1,000 bidders", "2,500 bidders"]
    (first_ns,), _, (last_ns,) = (row.figures for row in finding.rows)
    assert first_ns
    assert last_ns
    expected = f"With 25 times as many bidders, a decision took {last_ns / first_ns:.1f} times"
    assert finding.says[0].startswith(expected)
