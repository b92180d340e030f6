"""Parses query parameters according to the route table."""

from __future__ import annotations

from datetime import date
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError, choices_hint
from maxwell.node.http.routes import ROUTES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.node.http.routes import Parameter

_PARAMETERS: Final = {route.name: {p.name: p for p in route.parameters} for route in ROUTES}
_FLAGS: Final = {"1": True, "true": True, "0": False, "false": False}


class Query:
    """The validated query parameters of a request to the route with the name `route`.

    Raises:
        ConfigError: MX1001 for an unknown parameter, MX1006 for an invalid value.
    """

    def __init__(self, route: str, parameters: Mapping[str, str]) -> None:
        known = _PARAMETERS[route]
        for name in parameters:
            if name not in known:
                raise ConfigError(
                    f"unknown parameter {name[:64]!r}",
                    code="MX1001",
                    hint=choices_hint(name, known),
                )
        self._values = {name: _value(known[name], text) for name, text in parameters.items()}

    def flag(self, name: str) -> bool:
        """Returns a boolean parameter, or False if absent."""
        return bool(self._values.get(name))

    def number(self, name: str) -> int:
        """Returns an integer parameter, or 0 if absent."""
        return int(self._values.get(name, 0))

    def day(self, name: str) -> date | None:
        value = self._values.get(name)
        return None if value is None else date.fromisoformat(str(value))

    def string(self, name: str) -> str | None:
        value = self._values.get(name)
        return None if value is None else str(value)


def _value(parameter: Parameter, text: str) -> bool | int | str:
    value: bool | int | str | None = text
    expected = " or ".join(parameter.choices)
    if parameter.kind == "boolean":
        value, expected = _FLAGS.get(text), "1 or 0"
    elif parameter.kind == "integer":
        value = int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else None
        expected = "a non-negative integer"
    elif parameter.kind == "day":
        value, expected = _day(text), "a date"
    elif parameter.choices and text not in parameter.choices:
        value = None
    if value is None:
        raise ConfigError(
            f"{parameter.name}: invalid value {text[:64]!r}: expected {expected}",
            code="MX1006",
            hint=f"use a value such as ?{parameter.name}={_example(parameter)}",
        )
    return value


def _day(text: str) -> str | None:
    try:
        return date.fromisoformat(text).isoformat()
    except ValueError:
        return None


def _example(parameter: Parameter) -> str:
    if parameter.kind == "day":
        return "2026-11-02"
    return parameter.choices[0] if parameter.choices else "1"
