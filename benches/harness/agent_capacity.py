"""Decides whether a proxy has served a number of agents, and if not, which side has failed.

A few control agents make the same calls at the same time, directly to the mock provider. Their
delays are those of the load generator, which consists of the client and the mock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING, Final

from harness import percentile

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.agent_calls import Result

FIRST_BYTE_MS_MAX: Final = 250
LATENESS_MS_MAX: Final = 1_000
"""Agents that fall further behind their schedule no longer offer the stated load."""
SATURATED_SHARE: Final = 0.8
"""Of all cores, on average over a load, which includes its quieter start and end."""
GENERATOR: Final = "the load generator"


@dataclass
class Calls:
    """The calls of a group of agents.

    Attributes:
        start_delays_ms: how long after its scheduled time each call started.
        cores: the mean CPU usage of the proxy or, for control agents, of the load generator.
    """

    results: list[Result] = field(default_factory=list["Result"])
    errors: list[OSError] = field(default_factory=list[OSError])
    start_delays_ms: list[float] = field(default_factory=list[float])
    cores: float = 0

    @property
    def first_byte_ms(self) -> float:
        """The median time to the first byte, or 0 if no call was completed."""
        return median([result.first_byte_ms for result in self.results] or [0])

    @property
    def lateness_ms(self) -> float:
        """The 90th percentile of `start_delays_ms`."""
        return percentile(sorted(self.start_delays_ms), 90)

    def __str__(self) -> str:
        text = f"first byte {self.first_byte_ms:,.0f} ms, {self.lateness_ms:,.0f} ms late"
        text += f", {self.cores:.2f} cores"
        if self.errors:
            text += f", {len(self.errors):,} failed calls, such as {self.errors[0]!r}"
        return text


def agent_counts() -> Iterator[int]:
    """Yields 500, 1,000, 1,500, 2,000, 3,000, 4,000, 6,000 and so on, without end."""
    yield 500
    count = 1_000
    while True:
        yield count
        yield count * 3 // 2
        count *= 2


def failed_side(proxy: str, calls: Calls, control: Calls, *, cores: int) -> str | None:
    """Returns `proxy` or `GENERATOR`, or None if the agents were served.

    An excessive delay counts against the generator if the control agents see more than half of
    it, unless the proxy has starved the generator: the machine's `cores` were saturated, and the
    proxy had the larger part.
    """
    if control.errors:
        return GENERATOR
    if calls.errors:
        return proxy
    if calls.first_byte_ms >= FIRST_BYTE_MS_MAX:
        is_control_slow = control.first_byte_ms > calls.first_byte_ms / 2
    elif calls.lateness_ms >= LATENESS_MS_MAX:
        is_control_slow = control.lateness_ms > calls.lateness_ms / 2
    else:
        return None
    is_saturated = calls.cores + control.cores >= SATURATED_SHARE * cores
    is_starved = is_saturated and calls.cores > control.cores
    return GENERATOR if is_control_slow and not is_starved else proxy
