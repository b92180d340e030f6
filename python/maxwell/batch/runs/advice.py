"""Completes the commands that messages advise with the node or the run that they are about."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

_COMMAND: Final = (
    r"`maxwell (?:(?:account|bid|calls|fund|kill|logs|node|pause|report|resume|retry|wait|why) \w"
    r"|ps|status|top)[^`]*(?=`)"
)
"""Matches a quoted command for a node, but not the mere name of one that needs arguments."""
_READS_RUNS: Final = ("calls", "logs", "pause", "report", "resume", "retry", "why")


def completed_advice(text: str, node_options: Sequence[str], run_options: Sequence[str]) -> str:
    """Adds `run_options` to the commands that can open a run, and `node_options` to the others."""

    def complete(match: re.Match[str]) -> str:
        is_complete = {"--node", "--run"} & set(match[0].split())
        options = run_options if match[0].split()[1] in _READS_RUNS else node_options
        return match[0] if is_complete or not options else f"{match[0]} {shlex.join(options)}"

    return re.sub(_COMMAND, complete, text)
