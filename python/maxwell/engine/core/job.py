"""The state of a job that outlives its processes. `Job` says what a restart keeps."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from maxwell.gateway.shared.conversation_state import SavedConversations
from maxwell.records.attempts import NO_ATTEMPTS, AttemptHistory
from maxwell.records.exit_status import ExitStatus
from maxwell.records.job_usage import NO_USAGE, JobUsage
from maxwell.records.judging import KeptAttempt
from maxwell.records.recordings import Recording
from maxwell.records.run_metrics import ProcessRecord
from maxwell.records.states import Role


class Continuation(msgspec.Struct, frozen=True, kw_only=True):
    """The state that a VM carries over a restart of the daemon, or a job to its judge. Stored."""

    usage: ProcessRecord
    """The usage and charges in all earlier boots."""
    balance_credits: int
    backend: str = ""
    is_emulated: bool = False
    checkpoint: str = ""
    """The name of the checkpoint's directory; empty if the VM had not started."""
    checkpoint_bytes: int = 0
    is_paused: bool = False
    judged_exit: ExitStatus | None = None
    """How the job's command ended, if its judge is what continues."""
    lacked_memory: bool = False
    """Whether the host has killed one of that command's processes; see `host_kills`."""


class Job(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one process of a job hands to the next, beside its configuration and workload.

    The next process gets the whole record, with its predecessor's usage added to `prior`. It
    keeps every other field, except as follows:

    - A restart (`for_restart`) is a new attempt, with a new number, log, balance and
      `registered_s`. It advances `restarts` and `attempts`, and clears `continuation`,
      `bid_reasons` and `fleet_warnings`. So it keeps what counts against the job's limits, its
      conversations, any pause, its directory and its host ports.
    - A judge (`for_judge`) continues the same attempt under the same number. `continuation` gives
      it the bill, the warnings and the balance. It starts with no `conversations`, and a restart
      after it gets those of the command.
    - A job with a `kept` attempt is a judge from the start, and never restarts.
    - A sandbox or VM that resumes from its disk (`for_resume`) continues the attempt in the same
      way. It keeps its `conversations`, and clears `bid_reasons`.
    - The daemon's next boot gets the stored fields (`ProcessRow.job`), and keeps `registered_s`
      even for a new attempt. It recovers named conversations from the call logs.
    - A cluster job's next attempt, on any node, gets what the cluster stores (`Submit.job`):
      `prior`, `restarts`, the failures in `attempts`, any pause, and `recordings`.

    The rest of `ProcessEntry` starts afresh. The record is immutable, so the bill of an exited
    process does not change when its job continues.
    """

    # Stored in the state database.

    folder: Path = Path("/")
    """The base directory for relative paths of a job submitted to the daemon."""
    registered_s: float = 0.0
    """Registration time as a Unix timestamp. `Engine.add` sets it if it is 0."""
    restarts: int = 0
    attempts: AttemptHistory = NO_ATTEMPTS
    prior: JobUsage = NO_USAGE
    """The total usage of the job's earlier processes."""
    continuation: Continuation | None = None
    """Set if the process continues an attempt: a judge, or a VM that resumes from its disk."""
    usage_before_judge: JobUsage | None = None
    """The value of `prior` when the attempt's first judge began."""
    kept: KeptAttempt | None = None
    """Set if the job only judges the work that a batch has *kept* from an earlier attempt."""
    paused_by: Role | None = None
    """The author of the `maxwell pause` that applies, if any."""
    kill_reason: str | None = None
    """Set once the job has been killed for good, so that not even a crash restarts it."""
    last_ports: dict[int, int] = {}
    """The host port that each published port had last. The next process prefers these."""
    epoch: int = 0
    """The generation of the cluster lease that the job runs under; 0 for a local job."""
    replicates_usage: bool = False
    """Whether the cluster must store this job's usage, as another node may restart the job."""

    # Kept only until the daemon exits.

    conversations: SavedConversations | None = None
    """The totals of the job's conversations, which its gateway updates in place."""
    command_conversations: SavedConversations | None = None
    """Those of the command, while its judge runs."""
    recordings: tuple[Recording, ...] = ()
    """The transcripts that the cluster has fetched for this attempt, oldest first."""
    may_reserve_more: bool = False
    """Whether a remote job's account may extend its reservation once it can be asked."""
    stop_reason: str = ""
    """Why a sandbox cannot run. It stays pending until it is resumed."""
    loss_warning: str = ""
    """The warning that says why a sandbox last lost its processes."""
    bid_reasons: tuple[str, ...] = ()
    """The latest reasons that clients gave for changing the bid, oldest first."""
    fleet_warnings: tuple[str, ...] = ()
    """Those of the process's warnings that concern the whole fleet file."""

    def for_restart(
        self, usage: JobUsage, number: int, *, has_failed: bool, is_interrupted: bool = False
    ) -> Job:
        """Returns the record for the next attempt.

        Args:
            usage: the job's total usage so far.
            number: the number of the process that has exited.
            has_failed: whether that exit counts against `retries`.
            is_interrupted: whether it says nothing about the job, whose work the restart continues.
        """
        return replace(
            self,
            prior=usage.without_borrowed(),
            restarts=self.restarts + 1,
            attempts=self.attempts.after(number, failed=has_failed, is_interrupted=is_interrupted),
            continuation=None,
            usage_before_judge=None,
            conversations=self.command_conversations or self.conversations,
            command_conversations=None,
            bid_reasons=(),
            fleet_warnings=(),
        )

    def for_judge(self, usage: JobUsage, continuation: Continuation) -> Job:
        """Returns the record for the judge of a job that has used `usage` in total."""
        job = replace(self, prior=usage, continuation=continuation, conversations=None)
        if self.is_judge:  # An interrupted judge runs again.
            return job
        return replace(job, usage_before_judge=usage, command_conversations=self.conversations)

    def for_resume(self, usage: JobUsage, continuation: Continuation) -> Job:
        """Returns the record for a process that resumes a job that has used `usage` in total."""
        return replace(self, prior=usage, continuation=continuation, bid_reasons=())

    @property
    def is_paused_by_user(self) -> bool:
        return self.paused_by is not None

    @property
    def is_cluster_job(self) -> bool:
        """Whether the cluster manages the job, and can restart it on another node."""
        return bool(self.epoch)

    @property
    def is_judge(self) -> bool:
        """Whether the process is the job's judge, and not its command."""
        return self.judged_exit is not None

    @property
    def judged_exit(self) -> ExitStatus | None:
        """How the job's command ended, if the process is its judge."""
        if self.kept is not None:
            return self.kept.command_exit
        return None if self.continuation is None else self.continuation.judged_exit

    @property
    def command_lacked_memory(self) -> bool:
        return self.continuation is not None and self.continuation.lacked_memory

    @property
    def command_usage(self) -> JobUsage:
        """What the job had used when its judge first began. An interrupted judge adds nothing."""
        if self.kept is not None or self.usage_before_judge is None:
            return NO_USAGE
        return self.usage_before_judge

    @property
    def earlier_usage(self) -> ProcessRecord | None:
        """The usage of this attempt's earlier processes."""
        return None if self.continuation is None else self.continuation.usage

    @property
    def carried_uj(self) -> int:
        """The charges of this attempt's earlier processes, excluding model calls."""
        if (usage := self.earlier_usage) is None:
            return 0
        return usage.paid_credits - usage.request_credits + usage.uncollected_uj


NEW_JOB: Final = Job()
"""The record of a job that has had no process yet."""
