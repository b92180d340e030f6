"""Reads user-written TOML files with descriptive syntax errors."""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING

from maxwell.config.text_file import read_text
from maxwell.config.toml_line_numbers import KEY_PARTS_MAX, deep_key_line
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path


def read_toml(
    file: Path, *, what: str, such_as: str, too_long: str, form: str
) -> tuple[dict[str, object], str]:
    """Returns a file's parsed tables and its text. Floats are parsed as `Decimal`.

    Args:
        what: file type for error messages, such as `fleet file`.
        such_as: example file name for hints.
        too_long: hint for a file larger than 4 MiB.
        form: fallback hint for a syntax error.

    Raises:
        ConfigError: MX1002 if the file is unreadable or not valid TOML.
    """
    text = read_text(file, what=what, such_as=such_as, too_long=too_long)
    deep = deep_key_line(text)
    if deep is not None:
        raise ConfigError(
            f"{file}:{deep}: dotted key has more than {KEY_PARTS_MAX} parts",
            code="MX1002",
            hint=form,
        )
    import tomllib

    try:
        # Parse floats as decimals so that monetary ratios stay exact.
        return tomllib.loads(text, parse_float=Decimal), text
    except (tomllib.TOMLDecodeError, ValueError, RecursionError, ArithmeticError) as error:
        from maxwell.config.toml_diagnostics import find_cause

        cause = find_cause(text, error)
        where = str(file) if cause.line is None else f"{file}:{cause.line}"
        raise ConfigError(
            f"{where}: invalid TOML: {cause.text}", code="MX1002", hint=cause.hint or form
        ) from error
