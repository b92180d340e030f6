"""Formats times in the user's time zone."""

from __future__ import annotations

from datetime import datetime


def format_timestamp(time_ns: int) -> str:
    """Formats a timestamp as local HH:MM, adding the date unless it is today."""
    then = datetime.fromtimestamp(time_ns / 1e9).astimezone()
    today = then.date() == datetime.now().astimezone().date()
    return then.strftime("%H:%M" if today else "%Y-%m-%d %H:%M")
