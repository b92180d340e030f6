"""The settings that all jobs of a batch share."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import msgspec

from maxwell.batch.core.versions import TrackedCode
from maxwell.config.escalation import parse_escalation
from maxwell.config.schema import JobRequest, ProcessConfig
from maxwell.config.tasks import TaskTemplate


class BatchTemplate(msgspec.Struct, frozen=True):
    """A batch as it was submitted. Only its total and its `code` can change."""

    config: ProcessConfig
    """Its `total_spend_max_microusd` is the batch's total, from which all other uses derive."""
    folder: Path
    submitted_s: float
    cluster_job: str = ""
    """See `Submit.cluster_job`. Read it through `batch.submission.cluster_job_of`."""
    warnings: tuple[str, ...] = ()
    vm_backend: str = ""
    fleet_warnings: tuple[str, ...] = ()
    tasks: TaskTemplate | None = None
    code: TrackedCode | None = None

    @property
    def submitted_at(self) -> str:
        return datetime.fromtimestamp(self.submitted_s, UTC).isoformat(timespec="seconds")

    @property
    def is_portable(self) -> bool:
        """Whether the cluster runs the jobs, on any node."""
        return bool(self.cluster_job)

    def is_same_batch(self, namesake: BatchTemplate | None) -> bool:
        """Returns whether both come from one submission, although their totals may differ."""
        return namesake is not None and namesake.submitted_s == self.submitted_s

    @property
    def heeds_blockers(self) -> bool:
        """Whether a model call that fails for a reason that all jobs share ends the batch."""
        if self.tasks or self.config.failures_max:
            return True
        return self.config.total_spend_max_microusd is not None


def step_values(config: JobRequest) -> tuple[str, ...]:
    """Returns the value of each step of `--escalate`; none if the batch does not escalate."""
    return parse_escalation(config.escalate).values if config.escalate else ()


def step_count(config: JobRequest) -> int:
    """Returns the number of chances that a task has."""
    return len(step_values(config)) or 1
