"""Stores paths in JSON, although a path need not be UTF-8."""

from __future__ import annotations

import os
from typing import Any


def encode_path(value: object) -> object:
    """Encodes a path as a string; a non-UTF-8 path becomes NUL followed by hex bytes."""
    text = str(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        return f"\0{os.fsencode(text).hex()}"
    return text


def decode_path(kind: type[Any], text: str) -> object:
    """Reverses `encode_path`."""
    return kind(os.fsdecode(bytes.fromhex(text[1:])) if text.startswith("\0") else text)
