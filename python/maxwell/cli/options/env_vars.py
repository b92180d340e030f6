"""Parses `--env NAME=VALUE` options."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable


def parse_variables(texts: Iterable[str]) -> dict[str, str]:
    """Parses `--env` values into a dict; later values override earlier ones.

    Raises:
        ConfigError: MX1004 if a value is not of the form `NAME=VALUE`.
    """
    variables: dict[str, str] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not key or not equals:
            raise ConfigError(
                f"--env: expected NAME=VALUE, got {text!r}",
                code="MX1004",
                hint="pass a name and a value, such as --env LANG=C",
            )
        variables[key] = value
    return variables
