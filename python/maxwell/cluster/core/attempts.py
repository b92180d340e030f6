"""The state of the job attempts that run on this node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from maxwell.cluster.core.state_schema import NO_COST
from maxwell.records.exit_policy import SUCCEEDED

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow, VmCheckpoint
    from maxwell.records.job_usage import JobUsage

type MoveFailure = Literal["transfer", "incompatible", "unsupported"]
"""Why a node did not take a VM: the transfer failed, the node cannot restore its checkpoints, or
it cannot run the VM at all."""


class VmMove:
    """The progress of moving a running VM off this node."""

    def __init__(self) -> None:
        self.target = ""
        """The requested or latest destination; empty if no move is due."""
        self.is_active = False
        """Whether the VM is being sent to `target`."""
        self.failed: dict[str, MoveFailure] = {}
        """The nodes tried in this round."""
        self.rounds = 0
        self.retry_at_ms = 0

    def reset(self) -> None:
        """Cancels the move, unless the VM is already being sent."""
        if not self.is_active:
            self.target, self.failed, self.rounds, self.retry_at_ms = "", {}, 0, 0


class LocalAttempt:
    """One run of a cluster job on this node. Each restart is a new attempt.

    Args:
        job: the job ID.
        fence: the attempt's fencing token.
        epoch: the node's lease epoch at the start; 0 if adopted after an API process restart.
    """

    def __init__(self, job: str, fence: int, epoch: int) -> None:
        self.id: Final = job
        self.fence: Final = fence
        self.state: Literal["starting", "running", "refused", "ended"] = "starting"
        self.pid = 0
        self.exit_record = ""
        self.usage: JobUsage | None = None
        """The job's usage when this attempt ended; None if unknown."""
        self.cost = NO_COST
        """The cost of this attempt alone, once it has ended."""
        self.exited = SUCCEEDED
        """How the attempt ended, once it has."""
        self.is_final = False
        """Whether the job must not be retried. While it runs, this means that it was killed."""
        self.epoch = epoch
        """The job is paused unless the node holds a cluster lease with this generation number."""
        self.is_stopping = False
        self.seen_ms: int | None = None
        """When the reconciler first saw the attempt running."""
        self.target = ""
        """The node on which the job is to restart after a pending migration."""
        self.is_evacuating = False
        """Whether the job is leaving because this node has overheated."""
        self.move: Final = VmMove()
        self.checkpoint: VmCheckpoint | None = None
        """The checkpoint from which a VM continues after this attempt has ended."""
        self.results: Amendment | None = None
        """Adds the files that the attempt left to its job's row."""
        self.event = ""
        """Why the attempt ended with `checkpoint`, as a sentence for `maxwell why`."""

    @property
    def is_active(self) -> bool:
        """Whether the attempt has a process, or is about to."""
        return self.state in ("starting", "running")

    def is_for(self, row: JobRow) -> bool:
        """Returns whether this attempt is the current attempt of the job in `row`."""
        return (self.id, self.fence) == (row.id, row.fence)
