"""RPC messages for the batches and credit reservations of cluster jobs.

In these messages, `home` is empty for this node's own accounts, and otherwise names the node whose
accounts this node has adopted. A reservation has a *share* of credits for each attempt on another
node, and a field named `grant` is the ID of such a share.
"""

from __future__ import annotations

import msgspec

from maxwell.config.tasks import TaskTemplate
from maxwell.records.api.daily_usage import Used
from maxwell.records.api.models import BatchProgress, Process
from maxwell.records.batch_holds import Hold
from maxwell.records.call_approvals import Answer, Report
from maxwell.records.exit_causes import Cancellation
from maxwell.records.private_terms import PrivateTerms
from maxwell.records.recordings import RecordingSource
from maxwell.records.task_results import Task


class Reserve(msgspec.Struct, frozen=True, tag="reserve"):
    """Reserves `credits` for each of up to `count` attempts, or fails if none is affordable."""

    account: str
    credits: int
    count: int = 1
    ahead: int = 0
    """Further attempts to reserve for, if that takes only a small part of the balance."""
    keep_credits: int = 0
    """The balance to leave for jobs that are starting on this node."""


class ExtendGrant(msgspec.Struct, frozen=True, tag="extend_grant"):
    """Reserves more credits for an attempt, up to the payer's balance. Peers also send this."""

    grant: str
    required_credits: int
    preferred_credits: int
    """A higher total, which may take only a tenth of the payer's spare credits."""
    gpu_uj: int = 0
    """The energy that the attempt's GPUs have used so far."""
    starting_gpus: int = 0
    """The attempt's number of cards, in its first request only."""


class Bill(msgspec.Struct, frozen=True):
    """The charge for one share of a reservation. Peers also send this."""

    grant: str
    credits: int
    used: Used | None = None
    """The attempt's usage. Only the first part of a bill carries it."""
    call_credits: int = 0
    """The energy of all its model calls, without what `credits` pays for."""
    call_counts: tuple[int, ...] = ()
    """See `maxwell.records.call_approvals.call_counts`."""


class ReportCalls(msgspec.Struct, frozen=True, tag="report_calls"):
    """Has the model calls of remote attempts charged and approved. Peers also send this."""

    reports: list[Report]
    home: str = ""


class CallAnswers(msgspec.Struct, frozen=True, tag="call_answers"):
    """The response to `ReportCalls`, in the same order."""

    answers: list[Answer]


class Settle(msgspec.Struct, frozen=True, tag="settle"):
    """Charges each share that is still open and refunds the rest of it.

    Fails unless this node holds the accounts of `home`.
    """

    bills: list[Bill]
    home: str = ""


class ListShares(msgspec.Struct, frozen=True, tag="list_shares"):
    """Lists the open shares of a home's accounts."""

    home: str = ""


class Shares(msgspec.Struct, frozen=True, tag="shares"):
    """The response to a `ReservationOperation`: the credits of open shares, by ID."""

    credits: dict[str, int]
    has_income: bool = False
    """After `ExtendGrant`, whether the paying account can extend the share further later."""


ReservationOperation = Reserve | ExtendGrant | Settle | ListShares


class BatchJobExit(msgspec.Struct, frozen=True):
    """The result of one batch job that was scheduled through the cluster."""

    batch: str
    number: int
    """The batch's process number, which distinguishes batches that reuse a name."""
    index: int
    status: Process | None = None
    """None if the job could not be submitted."""
    cancellation: Cancellation | None = None
    """Cancels the queued jobs, if they cannot run either."""
    problem: str = ""
    """Why the job could not be submitted."""
    provisional_id: str = ""
    """The job's ID, if `status` is a failure that a node's return can change."""
    attempt: int = 0
    """Its entry in `ClusterBatch.attempts`."""
    is_held_back: bool = False
    """Whether a pause has kept the job from starting, so that its task returns to the queue."""


class ProvisionalJob(msgspec.Struct, frozen=True):
    """A job that its batch, which may have finished, has counted as failed for now."""

    batch: str
    index: int
    id: str
    name: str
    home: str


class Correction(msgspec.Struct, frozen=True):
    """The final result of a `ProvisionalJob`."""

    job: ProvisionalJob
    status: Process | None
    """None if the job's row is gone, so that the counted result stands."""


class SyncBatches(msgspec.Struct, frozen=True, tag="sync_batches"):
    """Counts the cluster jobs that have exited, and takes indexes from the queues. Idempotent."""

    exits: list[BatchJobExit]
    last_indexes: dict[int, int] = {}
    """The `BatchCursor.position` up to which jobs should leave the queue, by batch number."""
    is_full: bool = False
    """Whether to list every batch in full, instead of the changes since the previous response."""
    credit_waits: dict[int, str] = {}
    """Why a batch waits for credits, by batch number."""
    held: dict[int, Hold] = {}
    """The resource that a batch's next job waits for on this node, by batch number."""
    corrections: list[Correction] = []
    used_nodes: dict[int, list[str]] = {}
    """The nodes that are up and have had jobs of the batches in `exits`, by batch number."""


class ClusterBatch(msgspec.Struct, frozen=True):
    """The state of a batch whose jobs may run on any node."""

    name: str
    number: int
    home: str
    template: str
    """Empty if an earlier response had it. `active` then lists only the new indexes."""
    active: list[int]
    last_index: int
    """Its `BatchCursor.position`."""
    queued: int
    startable: bool
    """Whether the next job may leave the queue now."""
    cancellation: Cancellation | None
    tasks: TaskTemplate | None = None
    """Sent with `template`. `GetTasks` has each job's values."""
    has_daily_limit: bool = False
    attempts: dict[int, int] = {}
    """`Batch.job_number` for each of `active`, unless it is 0."""
    avoided_nodes: tuple[str, ...] = ()
    is_paused: bool = False
    has_follow_ups: bool = False
    """See `JobRow.has_follow_ups`."""
    recordings: dict[int, tuple[RecordingSource, ...]] = {}
    """`JobRow.recordings` for each of `active` that has any."""


class ClusterBatches(msgspec.Struct, frozen=True, tag="batches"):
    """The response to `SyncBatches`."""

    batches: list[ClusterBatch]
    ended: set[int]
    """The numbers of the batches that have finished or left this node."""
    provisional: list[ProvisionalJob] = []
    """All of them if the request `is_full`, and otherwise those among its `exits`."""
    is_admitting: bool = False
    """Whether a further batch is compiling. The request that submitted it may be gone."""
    carried: dict[str, str] | None = None
    """`BatchRecord.carried` of each batch that may be retried; None if unchanged."""


class BatchJobs(msgspec.Struct, frozen=True):
    """The jobs that a node has of one batch."""

    active: int
    is_paced: bool
    """Whether they start only as their providers have room, once one has called a model."""
    expects_calls: bool
    """Whether that applies from the start, because a dollar limit shows that they will."""


class GetBatchRoom(msgspec.Struct, frozen=True, tag="get_batch_room"):
    """Asks how many more jobs of some batches may start on this node."""

    batches: dict[str, BatchJobs]


class Room(msgspec.Struct, frozen=True):
    """How many more of a batch's jobs may start, and what limits that."""

    starts: int
    limit: Hold


class BatchRoom(msgspec.Struct, frozen=True, tag="batch_room"):
    """The response to `GetBatchRoom`, by batch name."""

    rooms: dict[str, Room] = {}
    refused: list[str] = []
    """The batches that must start no job, because their credit may be exhausted."""


class GetTasks(msgspec.Struct, frozen=True, tag="get_tasks"):
    """Lists some of a batch's tasks, from the one after the index `after`."""

    name: str
    after: int = 0
    count_max: int = 500
    with_logs: bool = False
    """Whether to fill `TaskPage.logged_bytes`."""
    with_private_terms: bool = False


class TaskPage(msgspec.Struct, frozen=True, tag="task_page"):
    """The response to `GetTasks`; empty after the last task."""

    tasks: list[Task]
    progress: BatchProgress
    logged_bytes: dict[int, int] = {}
    """By index, the output of the process whose log has a task's outputs, if this node has it."""
    private_terms: PrivateTerms | None = None


class GetRetrySubmission(msgspec.Struct, frozen=True, tag="get_retry_submission"):
    """Asks for the submission that retries or resumes a finished batch."""

    name: str
    is_resume: bool = False


class RetrySubmission(msgspec.Struct, frozen=True, tag="retry_submission"):
    """The response to `GetRetrySubmission`."""

    text: str
    """See `BatchRecord.submission`."""
    total_microusd: int | None
    """The batch's total, which may have been raised after that submission."""
