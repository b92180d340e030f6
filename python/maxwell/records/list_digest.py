"""The digest of a batch's task list, as its history and its signed score have it."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


def describe_tasks(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> dict[str, object]:
    """Identifies a task list without its values, whatever the format of its file."""
    digest = hashlib.sha256(_json_line(columns))
    count = 0
    for row in rows:
        digest.update(_json_line(row))
        count += 1
    return {"count": count, "sha256": digest.hexdigest()}


def _json_line(values: Sequence[str]) -> bytes:
    return f"{json.dumps(values)}\n".encode()
