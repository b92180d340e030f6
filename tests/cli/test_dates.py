"""Tests date parsing relative to a fixed Wednesday."""

from __future__ import annotations

from datetime import date

import pytest

from maxwell.cli.options.dates import parse_days
from maxwell.errors import ConfigError

TODAY = date(2026, 3, 4)


@pytest.mark.parametrize(
    ("text", "first", "last"),
    [
        ("2026-02-28", "2026-02-28", "2026-02-28"),
        ("2026-2-3", "2026-02-03", "2026-02-03"),
        ("2026/02/03", "2026-02-03", "2026-02-03"),
        ("2026-02-03T10:00:00Z", "2026-02-03", "2026-02-03"),
        ("2024-02", "2024-02-01", "2024-02-29"),
        ("2025", "2025-01-01", "2025-12-31"),
        ("3.2.2025", "2025-02-03", "2025-02-03"),
        ("24.12.", "2025-12-24", "2025-12-24"),
        ("2 Feb", "2026-02-02", "2026-02-02"),
        ("Dec 24th, 2024", "2024-12-24", "2024-12-24"),
        ("24 december", "2025-12-24", "2025-12-24"),
        ("nov 2025", "2025-11-01", "2025-11-30"),
        ("November", "2025-11-01", "2025-11-30"),
        ("today", "2026-03-04", "2026-03-04"),
        (" Yesterday ", "2026-03-03", "2026-03-03"),
        ("monday", "2026-03-02", "2026-03-02"),
        ("wed", "2026-03-04", "2026-03-04"),
        ("7d", "2026-02-25", "2026-02-25"),
        ("2 weeks ago", "2026-02-18", "2026-02-18"),
        ("1 month", "2026-02-04", "2026-02-04"),
        ("1y", "2025-03-04", "2025-03-04"),
        ("last week", "2026-02-23", "2026-03-01"),
        ("last month", "2026-02-01", "2026-02-28"),
        ("this year", "2026-01-01", "2026-12-31"),
    ],
)
def test_valid_date_is_parsed(text: str, first: str, last: str) -> None:
    days = parse_days(text, what="--since", today=TODAY)
    assert tuple(map(str, days)) == (first, last)


@pytest.mark.parametrize(
    "text",
    ["", "soon", "02/03/2026", "2026-02-30", "2026-13", "31 Feb", "12", "feb 2 3 4 x", "0d."],
)
def test_invalid_date_is_rejected(text: str) -> None:
    """Ambiguous dates such as 02/03 are rejected."""
    with pytest.raises(ConfigError, match="--since: invalid date") as refused:
        parse_days(text, what="--since", today=TODAY)
    assert "yesterday" in str(refused.value.hint)


def test_month_offset_clamps_to_end_of_month() -> None:
    assert parse_days("1m", what="", today=date(2026, 3, 31))[0] == date(2026, 2, 28)
