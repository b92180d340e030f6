"""Why a process ended. Code branches on the cause; the reason beside it is prose for people."""

from __future__ import annotations

from typing import Literal, NamedTuple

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
