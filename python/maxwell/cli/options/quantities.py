"""Click parameter types for quantities with an optional unit."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import click

from maxwell.errors import ConfigError
from maxwell.units import parse_duration_ns, parse_energy_uj, parse_power_mw

if TYPE_CHECKING:
    from collections.abc import Callable

    Parameter = click.ParamType[float]
else:
    # `ParamType` is not generic in older click versions.
    Parameter = click.ParamType


class Quantity(Parameter):
    """Accepts a bare number in the default unit, or a quantity such as `5 min`.

    Args:
        unit: Name of the default unit.
        parse: Parses a quantity into base units.
        size: Base units per default unit.
    """

    def __init__(self, unit: str, parse: Callable[..., int], size: int) -> None:
        self.name = unit
        self._parse = parse
        self._size = size

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            number = float(str(value))
        except ValueError:
            try:
                return self._parse(str(value), what=self.name) / self._size
            except ConfigError as error:
                self.fail(f"{error.message}; {error.hint}", param, ctx)
        if not math.isfinite(number):
            self.fail(f"expected a finite number of {self.name}, got {value!r}", param, ctx)
        return number


SECONDS: Final = Quantity("seconds", parse_duration_ns, 10**9)
JOULES: Final = Quantity("joules", parse_energy_uj, 10**6)
WATTS: Final = Quantity("watts", parse_power_mw, 10**3)
