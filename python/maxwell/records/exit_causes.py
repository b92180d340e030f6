"""Why a process ended. Code branches on the cause; the reason beside it is prose for people."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple

from maxwell.records.states import Outcome  # noqa: TC001  # msgspec resolves it.

Cause = Literal[
    "exited",
    "signal",
    "trap",
    "start_failed",
    "budget_exhausted",
    "energy_max",
    "spend_max",
    "loop",
    "provider_credit",
    "provider_key",
    "failures_max",
    "memory_max",
    "host_memory",
    "processes_max",
    "output_max",
    "output_lost",
    "timeout",
    "run_ended",
    "kill_requested",
    "grant_ended",
    "node_shutdown",
    "migrated",
    "reassigned",
    "node_lost",
    "supervisor_lost",
    "vm_failed",
    "restore_failed",
    "results_missing",
    "wrong_answer",
    "judge_failed",
    "skipped",
]
"""The causes that this version writes; docs/reference/errors.md explains them.

Stored and received values have the type `Cause | str`, because a newer version may add causes.
"""


class Cancellation(NamedTuple):
    """How a batch ends whose queued jobs will not run."""

    outcome: Outcome
    reason: str
    cause: Cause | None = None
    """None in a record from a version without causes."""


_OLD_REASONS: Final[dict[str, tuple[tuple[str, Cause], ...]]] = {
    "bankrupt": (
        (r"(\S+: )?(it could not be placed|could not start): |failed to submit ", "start_failed"),
        (r"a model call was refused: .*its grant needs ", "budget_exhausted"),
        (r"a model call was refused: .*USD|overrun: .*USD", "spend_max"),
        ("its next model call may cost ", "spend_max"),
        ("it repeated ", "loop"),
        (r"used .+ energy limit", "energy_max"),
        ("", "budget_exhausted"),
    ),
    "trapped": (
        ("could not (start|open standard input): |its input could not be opened: ", "start_failed"),
        ("it was ended by |received ", "signal"),
        (r".+ \(MX\d+\)$", "vm_failed"),
        ("", "trap"),
    ),
    "out_of_memory": (("", "memory_max"),),
    "deadline": (
        (".*(its deadline passed|reached its deadline|the run's duration is over)$", "timeout"),
        (".*its node was stopped$", "node_shutdown"),
        (".*the run was interrupted$", "kill_requested"),
        (".*no cell is left$", "supervisor_lost"),
        ("", "run_ended"),
    ),
    "killed": (
        (r"(it was ended by|received) (SIG\w+|signal \d+)$", "signal"),
        (r"(it had|exceeded the process limit with) [\d,]+ processes$", "processes_max"),
        ("(it had not started: )?its node was stopped$", "node_shutdown"),
        ("(never started because )?the node was shut down$", "node_shutdown"),
        (r"(it moves|migrating) to node \S+$", "migrated"),
        ("its VM was suspended to move to another node$", "migrated"),
        ("its job is another node's by now$|the job was reassigned to another node$", "reassigned"),
        ("its grant ", "grant_ended"),
        ("", "kill_requested"),
    ),
    "lost": (
        ("its node ended without settling$|its node is gone$|$", "node_lost"),
        ("the node (shut down unexpectedly|is unreachable)$", "node_lost"),
        ("could not restore its checkpoint", "restore_failed"),
        ("(some )?results not ", "results_missing"),
        ("could not resume from disk", "vm_failed"),
        ("it could not be executed$|failed to (submit |resume: )", "start_failed"),
        ("", "supervisor_lost"),
    ),
}
"""The reasons that come without a cause, by outcome. The first match applies.

Older versions wrote most of them. The rest are current, because an older node in a cluster dropped
the cause from the statuses that it stored for newer ones.
"""


def cause_of_old_record(outcome: str, reason: str | None) -> Cause:
    """Derives the cause of an exit that was recorded without one.

    >>> cause_of_old_record("killed", "its node was stopped")
    'node_shutdown'
    """
    for start, cause in _OLD_REASONS.get(outcome, ()):
        if re.match(start, reason or ""):
            return cause
    return "exited"


def is_old_conflict(reason: str | None) -> bool:
    """Returns whether a release up to 0.4.0 reported missing results because of a conflict."""
    return (reason or "").startswith("conflicting results saved under new names")


def is_old_stop_at_total(cancellation: Cancellation | None) -> bool:
    """Returns whether a release up to 0.4.0 cancelled a queue because its total refused a call."""
    old_reason = "the batch's --total-spend-max does not cover a call"
    return cancellation == Cancellation("bankrupt", old_reason, "spend_max")
