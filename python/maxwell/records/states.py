"""Process states, outcomes and their exit codes."""

from __future__ import annotations

from typing import Final, Literal

ProcessState = Literal["pending", "born", "ready", "running", "blocked", "broke", "dead", "unknown"]
"""The lifecycle state of a process.

A `pending` process awaits `start_after` or admission. A `broke` process cannot afford CPU time but
is not yet bankrupt. An `unknown` process was on a cluster node that is now unreachable. The other
values correspond to state codes 1 to 5 in the process's shared-memory counters.
"""

Outcome = Literal["finished", "bankrupt", "trapped", "out_of_memory", "deadline", "killed", "lost"]
"""How a process ended."""

Role = Literal["owner", "holder"]
"""The author of a request: the node's owner, or the holder of a grant."""

OUTCOME_EXIT_CODES: Final[dict[Outcome, int]] = {
    "bankrupt": 120,
    "deadline": 124,
    "trapped": 134,
    "out_of_memory": 137,
    "killed": 137,
    "lost": 125,
}
"""Maxwell's exit code for each outcome except `finished`, which uses the process's own code."""


def exit_code(outcome: Outcome, process_code: int | None) -> int:
    """Returns the exit code that Maxwell reports for a process with this outcome.

    `process_code` is the code that the process itself exited with, if any.

    >>> exit_code("finished", 256 + 3), exit_code("bankrupt", None)
    (3, 120)
    """
    # Exit codes are truncated to eight bits.
    return (process_code or 0) & 0xFF if outcome == "finished" else OUTCOME_EXIT_CODES[outcome]
