"""Adds this invocation's `--node` or `--run` to the commands that messages advise.

A node writes many of those messages, and cannot know how its client addressed it.
"""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_COMMAND: Final = (
    r"`maxwell (?:(?:account|bid|calls|fund|kill|logs|node|pause|report|resume|retry|wait|why) \w"
    r"|ps|status|top)[^`]*(?=`)"
)
"""Matches a quoted command for a node, but not the mere name of one that needs arguments."""
_READS_RUNS: Final = ("calls", "logs", "pause", "report", "resume", "retry", "why")
_options: Final[list[str]] = []
_run_options: Final[list[str]] = []


def select_node(node: str | None, run: Path | None = None) -> None:
    """Remembers `--node`, without a URL's token, because messages end up in logs."""
    if node and "://" in node:
        node = re.sub(r"\?[^#]*|(?<=://)[^/]*@", "", node)
    _options[:] = ["--node", node] if node else []
    _run_options[:] = ["--run", str(run)] if run else _options


def with_node(text: str) -> str:
    """Completes each command in a message that does not already say where to look."""

    def complete(match: re.Match[str]) -> str:
        is_complete = {"--node", "--run"} & set(match[0].split())
        options = _run_options if match[0].split()[1] in _READS_RUNS else _options
        return match[0] if is_complete or not options else f"{match[0]} {shlex.join(options)}"

    return re.sub(_COMMAND, complete, text) if _run_options else text
