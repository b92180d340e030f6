"""Decides what follows the exit of a job's process, on a node and in a cluster.

Callers gather the facts and carry out the answer of `after_exit`. The restart policy is `never`,
`lost` (after a node's loss or a move), `on-failure` (up to `retries` times) or `always`. "Starts
and restarts" in docs/reference/jobs.md summarises the rules.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.config.schema import Restart
from maxwell.records.exit_causes import Cause
from maxwell.records.judging import NOT_SCORED
from maxwell.records.states import Outcome

type Decision = Literal["end", "judge", "restart", "batch"]
"""With `batch`, the job ends too, and its batch may repeat the command or the judge."""

FULL_DISKS_MAX: Final = 2
"""How often a job that fails on a full disk counts as lost. It may fill each disk itself."""
INTERRUPTIONS_MAX: Final = 3
"""After this many in a row, an escalation's task waits for `resume`: it may crash its nodes."""
MEMORY_REPEATS_MAX: Final = 2
"""How often a task runs again after the host has killed it. The last time, it runs alone."""

_NODE_CAUSES: Final = frozenset({"node_shutdown", "node_lost", "reassigned"})
"""A rebooted node also gives up, as `reassigned`, attempts that turn out to be its own."""
_OWN_CAUSES: Final = {
    "exited",
    "judge_failed",
    "wrong_answer",
    "signal",
    "trap",
    "timeout",
    "memory_max",
    "host_memory",
    "processes_max",
    "output_max",
}
"""These show that a process has ended by itself, even if it was told to stop."""


class ExitFacts(msgspec.Struct, frozen=True):
    """How a process ended."""

    outcome: Outcome | None
    cause: Cause | str | None
    exit_code: int | None = None
    has_run: bool = True
    limit_reached: bool = False
    """Whether the job has used up a lifetime limit."""
    is_blocked: bool = False
    """Whether a limit or key that its whole batch shares has refused its last model call."""
    needs_judge: bool = False
    """Whether its command has finished, and this node has the work for a judge that is due."""
    has_unjudged_work: bool = False
    """Whether its command has finished, and its batch keeps the work, which has no verdict."""
    has_verdict: bool = False
    """Whether its judge has accepted or rejected the work, and that work is saved."""
    is_node_stopping: bool = False
    was_told_to_move: bool = False
    lacked_space: bool = False
    """Whether a full disk may be why it failed or left no results."""
    blames_node: bool = False
    """Whether it failed where another node may succeed, as when the provider is out of reach."""

    @property
    def is_move(self) -> bool:
        """Whether the job is leaving a node that is still up."""
        if self.cause == "migrated" or self.blames_node:
            return True
        return self.was_told_to_move and self.cause not in _OWN_CAUSES

    @property
    def is_interruption(self) -> bool:
        """Whether its node stopped or gave it up, which says nothing about the job."""
        return self.is_move or self.cause in _NODE_CAUSES

    @property
    def is_loss(self) -> bool:
        """Whether its node, cell or supervisor stopped under it."""
        if self.cause in _NODE_CAUSES:
            return True
        return self.outcome == "lost" and self.cause != "results_missing"

    @property
    def is_continued(self) -> bool:
        """Whether a restart continues its work, and so reuses its replies."""
        return self.is_interruption or self.is_loss or self.cause == "host_memory"

    @property
    def is_failure(self) -> bool:
        """Whether `on-failure` needs a retry for it."""
        if self.is_interruption:
            return False
        if self.lacked_space:
            return True
        if self.outcome == "finished":
            return bool(self.exit_code)
        return self.outcome != "bankrupt"  # Each retry would spend the same budget again.


SUCCEEDED: Final = ExitFacts("finished", "exited", 0)
NODE_LOST: Final = ExitFacts("lost", "node_lost")


class JobFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The options and the history of the job whose process has ended."""

    restart: Restart = "never"
    is_restart_implied: bool = False
    """Whether `restart` is `lost` only because the job belongs to a portable escalation."""
    retries: int = 0
    failures: int = 0
    """The number of earlier exits of which `counts_as_failure` was true."""
    is_killed: bool = False
    is_attached: bool = False
    """Whether a client writes its standard input."""
    is_scored: bool = False
    """Whether it belongs to a batch with a judge or an escalation."""
    escalates: bool = False
    is_portable_task: bool = False


def after_exit(exited: ExitFacts, job: JobFacts) -> Decision:
    """Returns what follows the exit of a job's process.

    In order: a kill ends the job, a due judge runs, the restart policy applies unless the exit
    overrides it, and a batch gets the exits that it may repeat. Any other exit ends the job.
    """
    if job.is_killed:
        return "end"
    if exited.needs_judge:
        if job.is_portable_task and exited.is_node_stopping:
            return "batch"  # Another node can judge it before this one starts again.
        return "judge"
    if _may_restart(exited, job) and _policy_restarts(exited, job):
        return "restart"
    if exited.cause in ("host_memory", "output_lost"):  # Only a batch's job has `host_memory`.
        return "batch"
    if job.is_scored and _batch_repeats(exited, job):
        return "batch"
    return "end"


def counts_as_failure(exited: ExitFacts, job: JobFacts) -> bool:
    """Returns whether a restart after this exit adds to `JobFacts.failures`."""
    if job.is_restart_implied:
        # Planned stops do not count, as a rolling restart stops each node that the task moves to.
        return not exited.is_move and exited.cause != "node_shutdown"
    return exited.is_failure


def is_declined(cause: Cause | str | None, exit_code: int | None) -> bool:
    """Returns whether a scored task's command or judge has exited with "not scored"."""
    return exit_code == NOT_SCORED and cause in ("exited", "judge_failed")


def is_node_fault(cause: Cause | str | None) -> bool:
    """Returns whether a process ended because its node or its supervisor did."""
    return cause in _NODE_CAUSES or cause == "supervisor_lost"


def _may_restart(exited: ExitFacts, job: JobFacts) -> bool:
    """Returns False for the exits that override the restart policy."""
    if exited.limit_reached:
        return False
    if job.is_attached and exited.is_node_stopping:
        return False  # Its client is gone by the next boot.
    if exited.blames_node:
        return True  # The work that it has left is not worth a verdict.
    if exited.has_unjudged_work:
        return False
    if job.is_scored and is_declined(exited.cause, exited.exit_code):
        return False
    if job.is_scored and exited.cause == "host_memory":
        return False  # A restart would not wait for memory.
    if exited.cause == "output_lost":
        return False  # A restart would not wait for space.
    if job.is_scored and _is_verdict(exited):
        return job.restart == "on-failure"  # Only `retries` asks for another try at a task.
    if exited.cause == "judge_failed":
        return exited.lacked_space  # Otherwise, another paid run would meet the same judge.
    return True


def _is_verdict(exited: ExitFacts) -> bool:
    """Returns whether an exit scores a task. Without a judge, the command's exit code does."""
    return exited.has_verdict or (exited.cause == "exited" and not exited.lacked_space)


def _policy_restarts(exited: ExitFacts, job: JobFacts) -> bool:
    match job.restart:
        case "never":  # A job that a shutdown kept from starting still gets its one run.
            return exited.cause == "node_shutdown" and not exited.has_run
        case "lost":
            if exited.is_move or exited.cause == "node_shutdown":
                return True
            if exited.is_loss:
                return not job.is_restart_implied or job.failures + 1 < INTERRUPTIONS_MAX
            return exited.lacked_space and job.failures < FULL_DISKS_MAX
        case "on-failure":
            if exited.is_failure:
                return job.failures < job.retries
            return exited.is_interruption
        case "always":
            return True


def _batch_repeats(exited: ExitFacts, job: JobFacts) -> bool:
    """Returns whether a scored task's exit is no verdict, so that its batch may run it again."""
    has_lost_node = is_node_fault(exited.cause)
    has_left_node = job.is_portable_task and (has_lost_node or exited.cause == "migrated")
    if has_left_node and exited.has_unjudged_work:
        return True  # A pinned job's node repeats the judge itself, unless the batch was killed.
    if job.escalates and exited.blames_node:
        return True
    if exited.is_blocked:
        return False
    if is_declined(exited.cause, exited.exit_code):
        return True
    return job.escalates and has_lost_node
