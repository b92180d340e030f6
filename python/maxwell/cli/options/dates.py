"""Parses absolute and relative dates in command-line options."""

from __future__ import annotations

import calendar
import re
from datetime import UTC, date, datetime, timedelta
from typing import Final

from maxwell.errors import ConfigError

_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")


def parse_days(text: str, *, what: str, today: date | None = None) -> tuple[date, date]:
    """Parses a day or a month into an inclusive date range.

    Args:
        text: For example `2026-11-02`, `2026-11`, `today`, `yesterday`, `monday` or `7d`.
        what: Option name for error messages.
        today: Overrides the current UTC date in tests.

    Raises:
        ConfigError: MX1006 if the date is invalid.

    >>> parse_days("2028-02", what="--since")
    (datetime.date(2028, 2, 1), datetime.date(2028, 2, 29))
    """
    word = text.strip().lower()
    try:
        if re.fullmatch(r"\d{4}-\d\d", word):
            first = date.fromisoformat(f"{word}-01")
            return first, first.replace(day=calendar.monthrange(first.year, first.month)[1])
        day = _parse_day(word, today or datetime.now(UTC).date())
    except ValueError, OverflowError:
        raise ConfigError(
            f"{what}: invalid date {text!r}",
            code="MX1006",
            hint="use a date such as 2026-11-02, 2026-11, yesterday, monday or 7d",
        ) from None
    return day, day


def _parse_day(word: str, today: date) -> date:
    if word == "today":
        return today
    if word == "yesterday":
        return today - timedelta(1)
    if word in _WEEKDAYS:
        return today - timedelta((today.weekday() - _WEEKDAYS.index(word)) % 7)
    if days_ago := re.fullmatch(r"(\d+)d", word):
        return today - timedelta(int(days_ago[1]))
    return datetime.fromisoformat(word.upper()).date()
