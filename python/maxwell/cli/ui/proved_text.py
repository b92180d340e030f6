"""Escapes proved text so that a reader sees every character.

The verifier page applies the same rule. Both are tested against `display_vectors.json`.
"""

from __future__ import annotations

from typing import Final

import regex

_ESCAPED: Final = regex.compile(
    r"(?![ \n])[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]"
    # Letters, marks and symbols that fonts draw as a blank.
    r"|[\u2800\u303f\ufffc\U00013441\U00013442\U00016fe4\U0001d159]"
    r"| (?=\n|\Z)"
    r"|\\(?=[xuU][0-9a-fA-F]{2})"
)


def escape_invisible(text: str) -> str:
    r"""Escapes invisible and direction-changing characters, and a space that ends a line.

    A backslash that looks like an escape is escaped too, so different texts stay different.

    >>> print(escape_invisible("N\u034fo "))
    N\u034fo\x20
    """
    return _ESCAPED.sub(lambda match: _escape(ord(match[0])), text)


def _escape(code: int) -> str:
    if code <= 0xFF:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"
