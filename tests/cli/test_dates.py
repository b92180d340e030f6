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
        ("2026-02-03T10:00:00Z", "2026-02-03", "2026-02-03"),
        ("2024-02", "2024-02-01", "2024-02-29"),
        ("today", "2026-03-04", "2026-03-04"),
        (" Yesterday ", "2026-03-03", "2026-03-03"),
        ("monday", "2026-03-02", "2026-03-02"),
        ("Wednesday", "2026-03-04", "2026-03-04"),
        ("7d", "2026-02-25", "2026-02-25"),
    ],
)
def test_valid_date_is_parsed(text: str, first: str, last: str) -> None:
    days = parse_days(text, what="--since", today=TODAY)
    assert tuple(map(str, days)) == (first, last)


@pytest.mark.parametrize(
    "text",
    ["", "soon", "02/03/2026", "2026-02-30", "2026-13", "2 Feb", "12", "9999999999d", "0d."],
)
def test_invalid_date_is_rejected(text: str) -> None:
    """Ambiguous dates such as 02/03 are rejected."""
    with pytest.raises(ConfigError, match="--since: invalid date") as refused:
        parse_days(text, what="--since", today=TODAY)
    assert "yesterday" in str(refused.value.hint)
