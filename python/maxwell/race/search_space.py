"""Parses ranges such as `loguniform(1e-5,1e-1)`, and draws random parameters from them."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from random import Random

SIGNIFICANT_DIGITS: Final = 6
BOUND_MAX: Final = 1e15
"""Floats represent every integer up to here."""
DRAWS_MAX: Final = 1_000
"""After this many draws, a trial may repeat another's parameters."""
_CALL: Final = re.compile(r"\s*(log)?(uniform|int)\s*\(([^(),]*),([^(),]*)\)\s*")
_HINT: Final = (
    "write one range, such as 'lr=loguniform(1e-5,1e-1)', with uniform, loguniform, int or logint, "
    "and add --trials N; put double quotes around a literal value that contains commas"
)


@dataclass(frozen=True)
class Range:
    """A distribution over the numbers from `low` to `high`, both included."""

    low: float
    high: float
    is_log: bool
    is_integer: bool

    def draw(self, random: Random) -> str:
        margin = 0.5 if self.is_integer else 0
        low, high = self.low - margin, self.high + margin
        if self.is_log:
            return self.text(math.exp(random.uniform(math.log(low), math.log(high))))
        return self.text(random.uniform(low, high))

    def text(self, value: float) -> str:
        """Formats a value for a command. A narrow range gets more digits."""
        if self.is_integer:
            return str(round(self._clamp(value)))
        shared = math.log10(max(abs(self.low), abs(self.high)) / (self.high - self.low))
        return repr(self._clamp(float(f"{value:.{SIGNIFICANT_DIGITS + int(shared)}g}")))

    def _clamp(self, value: float) -> float:
        return min(max(value, self.low), self.high)


type Axis = Range | list[str]


def parse_range(name: str, text: str) -> Range:
    """Parses the range of the parameter `name`.

    >>> parse_range("depth", "int(2, 8)")
    Range(low=2.0, high=8.0, is_log=False, is_integer=True)

    Raises:
        ConfigError: MX1070.
    """

    def error(problem: str) -> ConfigError:
        message = f"--vary {name}: invalid range {text[:80]!r}: {problem}"
        return ConfigError(message, code="MX1070", hint=_HINT)

    if (match := _CALL.fullmatch(text)) is None:
        raise error("expected DISTRIBUTION(LOW,HIGH)")
    try:
        low, high = (float(bound.replace("−", "-")) for bound in match.group(3, 4))
    except ValueError:
        raise error("the bounds must be numbers") from None
    if not (abs(low) <= BOUND_MAX and abs(high) <= BOUND_MAX):
        raise error(f"the bounds must be within ±{BOUND_MAX:g}")
    if low >= high:
        raise error("the first bound must be less than the second")
    if match[1] and low <= 0:
        raise error("the bounds must be positive")
    if match[2] == "int" and not (low.is_integer() and high.is_integer()):
        raise error("the bounds must be integers")
    return Range(low, high, is_log=bool(match[1]), is_integer=match[2] == "int")


def count_combinations(axes: Mapping[str, Axis]) -> float:
    """Returns the number of distinct parameter sets, which a real range makes infinite."""

    def size(axis: Axis) -> float:
        if isinstance(axis, list):
            return len(set(axis))
        return axis.high - axis.low + 1 if axis.is_integer else math.inf

    return math.prod(map(size, axes.values()), start=1.0)


class RandomSearch:
    """Draws parameter sets that no trial has used."""

    def __init__(self, axes: Mapping[str, Axis], random: Random) -> None:
        self._axes = axes
        self._random = random
        self._used: set[frozenset[tuple[str, str]]] = set()

    def take(self, parameters: Mapping[str, str]) -> bool:
        """Marks parameters as used, and returns whether they were new."""
        count = len(self._used)
        self._used.add(frozenset(parameters.items()))
        return len(self._used) > count

    def draw(self) -> dict[str, str]:
        random, drawn = self._random, dict.fromkeys(self._axes, "")
        for _ in range(DRAWS_MAX if drawn else 0):
            for name, axis in self._axes.items():
                drawn[name] = random.choice(axis) if isinstance(axis, list) else axis.draw(random)
            if self.take(drawn):
                break
        return drawn
