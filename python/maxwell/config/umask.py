"""Reads a command's umask, and detects octal digits that were written as a decimal number."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.table_reader import short_repr

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table

UMASK_MAX: Final = 0o777
_USUAL_MASKS: Final = (0o022, 0o027, 0o077)
"""A program that generates TOML writes these as 18, 23 and 63."""
_SHARED_ACCESS: Final = 0o066
"""Read and write permission for the group and for others."""
_OCTAL_DIGITS: Final = re.compile(r"(?:0[oO])?0*([0-7]{1,3})")


def read_umask(table: Table) -> int | None:
    """Returns a process's `umask`, or None if it is absent or invalid.

    Only a file shows whether a number was written in decimal; see `umask_warnings` for other data.
    """
    if not table.has("umask"):
        return None
    value = table.raw("umask")
    meant, shown = _as_octal(value), short_repr(value)
    if type(value) is not int:
        text, code = f"expected an integer, got {type(value).__name__}: {shown}", "MX1004"
    elif not 0 <= value <= UMASK_MAX:
        text, code = f"out of range: {shown}", "MX1006"
    elif meant not in (None, value) and value not in _USUAL_MASKS and table.is_decimal("umask"):
        text, code = f"{value} is a decimal number, which means 0o{value:03o}", "MX1006"
    else:
        return value
    table.reject("umask", text, code=code, hint=umask_hint(value))
    return None


def umask_hint(value: object) -> str:
    """Returns how to write the mask that a shell's `umask` would read from `value`."""
    meant = _as_octal(value)
    if meant is None:
        return "write an octal integer from 0o000 to 0o777, such as 0o027 (23 in JSON or a URL)"
    return f"for the octal mask {meant:03o}, write 0o{meant:03o} ({meant} in JSON or a URL)"


def umask_warnings(value: object) -> tuple[str, ...]:
    """Returns a warning if an integer shares files that its digits, read as octal, would not."""
    meant = _as_octal(value)
    if not isinstance(value, int) or meant is None or not meant & ~value & _SHARED_ACCESS:
        return ()
    return (
        f"umask {value} is decimal for 0o{value:03o}, so new files get mode "
        f"{0o666 & ~value:03o}; {umask_hint(value)}",
    )


def _as_octal(value: object) -> int | None:
    """Returns the mask that the digits of a string or of a decimal integer spell in octal."""
    if type(value) is int and 0 <= value <= 777:
        value = str(value)
    match = _OCTAL_DIGITS.fullmatch(value) if isinstance(value, str) else None
    return None if match is None else int(match[1], 8)
