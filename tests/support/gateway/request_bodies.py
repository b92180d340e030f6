"""Encodes the bodies of requests."""

from __future__ import annotations

import json


def body(**more: object) -> bytes:
    return json.dumps({"model": "gpt-4o-mini", "max_tokens": 5} | more).encode()
