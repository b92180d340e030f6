"""Decodes a provider's JSON even if it is flawed, because it still states what the call has cost.

A model can stop within a character, a server can write NaN as a log probability, and a tool's
arguments can be nested to any depth. The client gets the original bytes.
"""

from __future__ import annotations

import json
import math
import re
from typing import Final

from maxwell.gateway.worker.parsing.json_values import decode, is_too_complex

_DEPTH_MAX: Final = 64
"""Usage and tool names are within ten levels."""
_DIGITS_MAX: Final = 20
_STRING_OR_BRACKET: Final = re.compile(r'"(?>[^"\\]++|\\.)*+"?|([\[{])|([\]}])', re.DOTALL)


def decode_reply(data: bytes) -> object:
    r"""Parses a response or an event; returns None if it is not JSON or is too complex.

    Broken characters are replaced. Numbers out of range and excessive nesting become null.

    >>> decode_reply(rb'{"text": "ok \ud83d", "logprob": -Infinity}')
    {'text': 'ok ?', 'logprob': None}
    """
    value = decode(data)
    if value is not None or b"{" not in data or is_too_complex(data):
        return value
    text = _without_deep_values(data.decode("utf-8-sig", errors="replace"))
    try:
        value = json.loads(
            text, strict=False, parse_constant=_finite, parse_float=_finite, parse_int=_integer
        )
    except ValueError:
        return None
    return decode(json.dumps(value, ensure_ascii=False).encode(errors="replace"))


def _finite(text: str) -> float | None:
    number = float(text)
    return number if math.isfinite(number) else None


def _integer(text: str) -> int | None:
    return int(text) if len(text) <= _DIGITS_MAX else None


def _without_deep_values(text: str) -> str:
    """Replaces the arrays and objects below `_DEPTH_MAX` with null."""
    kept: list[str] = []
    depth = start = 0
    for match in _STRING_OR_BRACKET.finditer(text):
        if match[1]:
            depth += 1
            if depth == _DEPTH_MAX + 1:
                kept += text[start : match.start()], "null"
        elif match[2]:
            depth -= 1
            if depth == _DEPTH_MAX:
                start = match.end()
    return "".join(kept) + (text[start:] if depth <= _DEPTH_MAX else "")
