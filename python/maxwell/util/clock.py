"""The source of all time in the engine, the daemon and the cluster.

Those packages receive a `Clock` and never read the system's, which a lint rule enforces. A
simulation can therefore give each node its own. `RunClock` and `NodeClock` derive their readings
from a `Clock`, and an event loop's timers must follow its monotonic time.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from datetime import datetime


class Clock(ABC):
    """A machine's clocks. Measure durations in monotonic time; wall time can step."""

    @abstractmethod
    def monotonic_ns(self) -> int:
        """Returns monotonic time, which stops while the machine is suspended."""

    @abstractmethod
    def boot_ns(self) -> int:
        """Returns the time since the machine booted, including suspensions."""

    @abstractmethod
    def wall_ns(self) -> int:
        """Returns Unix time."""

    @abstractmethod
    def boot_id(self) -> str:
        """Returns an ID that changes when the machine reboots; empty if it is unknown."""

    @abstractmethod
    def sleep(self, duration_s: float) -> None:
        """Blocks the calling thread."""

    def boot_clock_id(self) -> str:
        """Returns an ID that is equal where readings of `boot_ns` are comparable, or ""."""
        return self.boot_id()

    def monotonic_s(self) -> float:
        return self.monotonic_ns() / 1e9

    def wall_s(self) -> float:
        return self.wall_ns() / 1e9

    def utc_now(self) -> datetime:
        """Returns wall time as a date and time in UTC."""
        from datetime import UTC, datetime

        return datetime.fromtimestamp(self.wall_s(), UTC)

    def utc_text(self) -> str:
        """Returns wall time in ISO 8601, in whole seconds."""
        return self.utc_now().isoformat(timespec="seconds")


class _SystemClock(Clock):
    def monotonic_ns(self) -> int:
        return time.monotonic_ns()

    def boot_ns(self) -> int:
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def wall_ns(self) -> int:
        return time.time_ns()

    def boot_id(self) -> str:
        return _read("/proc/sys/kernel/random/boot_id").strip()

    def boot_clock_id(self) -> str:
        boot_id = self.boot_id()  # A time namespace offsets the boot clock.
        return boot_id and " ".join([boot_id, *_read("/proc/self/timens_offsets").split()])

    def sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)


SYSTEM_CLOCK: Final[Clock] = _SystemClock()
"""For entry points, and for code that waits for or measures real processes."""


def _read(path: str) -> str:
    try:
        with open(path, encoding="ascii") as file:
            return file.read()
    except OSError:
        return ""
