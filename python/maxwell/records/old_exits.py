"""Derives the fields that releases up to 0.4.0 stored only as prose in exits and bills.

The records call these functions when they are decoded, so other code finds the fields set.
It also has the rules for old batches that the records themselves apply; see `old_batches`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.energy_kind import EnergyKind
    from maxwell.records.exit_causes import Cause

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


def kind_of_old_record(energy_source: str) -> EnergyKind:
    """Derives the kind of a bill's energy from its description."""
    if energy_source.startswith("server CPU time at "):
        has_gpu = "plus GPU energy above idle" in energy_source
        return "server_cpu_gpu" if has_gpu else "server_cpu"
    if energy_source.startswith("default estimate"):
        return "default_estimate"
    if re.match(r"ecologits \S+, ±", energy_source):
        return "output_estimate"
    if energy_source.startswith("ecologits "):
        return "published_estimate"
    return "tariff"


def is_old_wrong_answer(cause: str) -> bool:
    """Returns whether a failed task without a history, as before 0.4.0, has had its chance."""
    return cause in {"exited", "trap", "timeout"}


def id_column_of_old_record(columns: Sequence[str]) -> str:
    """Returns the column that names the tasks of a release up to 0.5.0, which knew only `id`."""
    return "id" if "id" in columns else ""
