"""Describes the date and hardware of a measurement."""

from __future__ import annotations

import os
import platform
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path


def processor() -> str:
    """Returns the processor model name, falling back to the architecture."""
    with suppress(OSError):
        text = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
        for line in text.splitlines():
            key, _, value = line.partition(":")
            if key.strip() == "model name":
                return value.strip()
    return platform.machine()


def today() -> str:
    """Returns the current UTC date as YYYY-MM-DD."""
    return f"{datetime.now(UTC):%Y-%m-%d}"


def cores() -> int:
    """Returns how many cores this process may use."""
    return len(os.sched_getaffinity(0))


def machine_label(day: str, name: str, count: int) -> str:
    """Formats a benchmark label such as `2026-12-19, AMD EPYC 7763, 2 cores`."""
    return f"{day}, {name}, {count} core{'s' if count != 1 else ''}"


def current_machine_label() -> str:
    """Returns a label with today's date and this machine's processor and core count."""
    return machine_label(today(), processor(), cores())
