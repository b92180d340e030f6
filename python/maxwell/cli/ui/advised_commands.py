"""Adds this invocation's `--node` or `--run` to the commands that messages advise.

A node writes many of those messages, and cannot know how its client addressed it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.batch.runs.advice import completed_advice

if TYPE_CHECKING:
    from pathlib import Path

_options: Final[list[str]] = []  # These are added to the commands that cannot open a run.
_run_options: Final[list[str]] = []  # These are added to the commands that can.


def select_node(node: str | None, run: Path | None = None) -> None:
    """Remembers `--node`, without a URL's token, because messages end up in logs."""
    if node and "://" in node:
        node = re.sub(r"\?[^#]*|(?<=://)[^/]*@", "", node)
    _options[:] = ["--node", node] if node else []
    _run_options[:] = ["--run", str(run)] if run else _options


def with_node(text: str) -> str:
    """Completes each command in a message that does not already say where to look."""
    return completed_advice(text, _options, _run_options) if _run_options else text
