"""Parses absolute and relative dates in command-line options."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta
from typing import Final

from maxwell.errors import ConfigError

_MONTHS: Final = (
    "jan",
    "feb",
    "mar",
    "apr",
    "may",
    "jun",
    "jul",
    "aug",
    "sep",
    "oct",
    "nov",
    "dec",
)
_WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_YEAR_FIRST: Final = re.compile(r"(\d{4})[-/.](\d{1,2})(?:[-/.](\d{1,2}))?(?:[T ].*)?")
_DOTTED: Final = re.compile(r"(\d{1,2})\.\s*(\d{1,2})\.\s*(\d{4})?")
_AGO: Final = re.compile(r"(\d{1,4})\s*(d|days?|w|weeks?|m|months?|y|years?)(?:\s+ago)?")
_DAYS_OF: Final = {"d": 1, "w": 7}
_LONGEST_MONTH: Final = 31


def parse_days(text: str, *, what: str, today: date | None = None) -> tuple[date, date]:
    """Parses a day, week, month or year into an inclusive date range.

    Args:
        text: For example `2026-11-02`, `2026-11`, `2 Nov`, `Nov 2026`, `2.11.2026`, `yesterday`,
            `monday`, `7d` or `last month`.
        what: Option name for error messages.
        today: Overrides the current UTC date in tests.

    Raises:
        ConfigError: MX1006 if the date is invalid.

    >>> parse_days("Feb 2028", what="--since")
    (datetime.date(2028, 2, 1), datetime.date(2028, 2, 29))
    """
    today = today or datetime.now(UTC).date()
    words = " ".join(text.lower().replace(",", " ").split())
    try:
        found = (
            _parse_relative(words, today)
            or _parse_numeric(words, today)
            or _parse_month_name(words, today)
        )
    except (ValueError, OverflowError):  # such as 2026-02-30
        found = None
    if found is None:
        raise ConfigError(
            f"{what}: invalid date {text!r}",
            code="MX1006",
            hint="use a date such as 2026-11-02, 2026-11, yesterday or 7d",
        )
    return found


def _parse_relative(words: str, today: date) -> tuple[date, date] | None:
    """Parses a date relative to today."""
    if words in ("today", "now"):
        return today, today
    if words == "yesterday":
        return _single_day(today - timedelta(1))
    if words in ("this month", "last month"):
        first = today.replace(day=1)
        return _month(first if words == "this month" else first - timedelta(1))
    if words in ("this week", "last week"):
        monday = today - timedelta(today.weekday() + (7 if words == "last week" else 0))
        return monday, monday + timedelta(6)
    if words in ("this year", "last year"):
        return _year(today.year - (words == "last year"))
    if words[:3] in _WEEKDAYS and words in (words[:3], _full_weekday(words[:3])):
        back = (today.weekday() - _WEEKDAYS.index(words[:3])) % 7
        return _single_day(today - timedelta(back))
    match = _AGO.fullmatch(words)
    if match is None:
        return None
    count, unit = int(match[1]), match[2][0]
    if unit in _DAYS_OF:
        day = today - timedelta(count * _DAYS_OF[unit])
    else:
        months = today.year * 12 + today.month - 1 - count * (12 if unit == "y" else 1)
        last = _month(date(months // 12, months % 12 + 1, 1))[1]
        day = last.replace(day=min(today.day, last.day))
    return day, day


def _parse_numeric(words: str, today: date) -> tuple[date, date] | None:
    """Parses a numeric date. Ambiguous forms such as 11/02 are not accepted."""
    if match := _YEAR_FIRST.fullmatch(words.upper()):
        year, month = int(match[1]), int(match[2])
        if match[3] is None:
            return _month(date(year, month, 1))
        return _single_day(date(year, month, int(match[3])))
    if match := _DOTTED.fullmatch(words):
        return _day(int(match[1]), int(match[2]), int(match[3]) if match[3] else None, today)
    if re.fullmatch(r"(19|20)\d\d", words):
        return _year(int(words))
    return None


def _parse_month_name(words: str, today: date) -> tuple[date, date] | None:
    """Parses a date with a month name, accepting day, month and year in any order."""
    month = day = year = None
    for word in words.split():
        if word[:3] in _MONTHS and word.isalpha():
            month = _MONTHS.index(word[:3]) + 1
        elif number := re.fullmatch(r"(\d{1,4})(st|nd|rd|th|\.)?", word):
            if len(number[1]) == 4:
                year = int(number[1])
            else:
                day = int(number[1])
        else:
            return None
    if month is None:
        return None
    if day is not None:
        return _day(day, month, year, today)
    first = date(year or today.year, month, 1)
    return _month(first if year or first <= today else first.replace(year=today.year - 1))


def _day(day: int, month: int, year: int | None, today: date) -> tuple[date, date]:
    """Returns a one-day range; without a year, uses the most recent occurrence."""
    if year is not None:
        return _single_day(date(year, month, day))
    found = date(today.year, month, day)
    return _single_day(found if found <= today else found.replace(year=today.year - 1))


def _single_day(day: date) -> tuple[date, date]:
    return day, day


def _month(of: date) -> tuple[date, date]:
    first = of.replace(day=1)
    return first, (first + timedelta(_LONGEST_MONTH)).replace(day=1) - timedelta(1)


def _year(year: int) -> tuple[date, date]:
    return date(year, 1, 1), date(year, 12, 31)


def _full_weekday(short: str) -> str:
    names = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
    return names[_WEEKDAYS.index(short)]
