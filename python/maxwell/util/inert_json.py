"""Encodes JSON that stays text on a terminal."""

from __future__ import annotations

import re
from typing import Final

import msgspec

HIGH_CONTROLS: Final = r"\x7f-\x9f\u202a-\u202e\u2066-\u2069"
"""DEL, the C1 controls and the bidirectional overrides, which JSON does not have to escape."""
_CONTROL: Final = re.compile(f"[{HIGH_CONTROLS}]")


def inert_json(value: object) -> bytes:
    r"""Encodes a value without any character that a terminal would obey.

    >>> inert_json("\x1b\x9bé").decode()
    '"\\u001b\\u009bé"'
    """
    text = msgspec.json.encode(value).decode()
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text).encode()
