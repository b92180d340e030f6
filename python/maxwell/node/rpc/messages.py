"""RPC messages between the API process and the engine.

Each request has an ID and gets one response with that ID. The engine also sends events, in order; a
response follows the events that its request caused.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.batch.core.versions import FoundCode, TrackedCode
from maxwell.config.schema import (
    AccountConfig,
    ModelConfig,
    ProcessConfig,
    RewardConfig,
    SponsorConfig,
)
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import TaskTemplate
from maxwell.engine.core.job import NEW_JOB, Job
from maxwell.node.rpc.batch_messages import (
    BatchRoom,
    CallAnswers,
    ClusterBatches,
    GetBatchRoom,
    GetRetrySubmission,
    GetTasks,
    ReportCalls,
    ReservationOperation,
    RetrySubmission,
    Shares,
    SyncBatches,
    TaskPage,
)
from maxwell.node.rpc.ledger_messages import LedgerChanged, LedgerOperation, Ledgers
from maxwell.node.rpc.reward_messages import ResultLines, RewardList, RewardOperation, Verdicts
from maxwell.records.api.daily_usage import Used
from maxwell.records.api.metrics_snapshot import MetricsSnapshot
from maxwell.records.api.models import (
    Account,
    Change,
    Grant,
    MadeGrant,
    Node,
    Process,
    Sample,
    Supply,
)
from maxwell.records.call_approvals import Answer, Report
from maxwell.records.exit_causes import Cause
from maxwell.records.job_usage import JobUsage
from maxwell.records.model_bill import ModelBill
from maxwell.records.states import Role

DEFAULT_ACCOUNT: Final = "default"
"""The account that pays for processes that specify none."""


class ListProcesses(msgspec.Struct, frozen=True, tag="look"):
    """Lists processes."""

    all: bool = False
    """Whether to include retained exited processes."""
    prefix: str = ""
    """Omits the jobs whose names start differently, and unfinished batches of only such jobs."""
    batches: bool = True
    """Whether to list the batches themselves."""
    names: tuple[str, ...] = ()
    """If set, lists only the latest process and the adopted result with each of these names."""


class ListAttempts(msgspec.Struct, frozen=True, tag="attempts"):
    """Lists the active processes of cluster jobs, once the previous boot's are resumed."""


class GetProcess(msgspec.Struct, frozen=True, tag="find"):
    """Gets the status of one process."""

    name: str
    awaits_admission: bool = False
    """Whether to wait while a submission with this name is compiling."""
    suggests: bool = True
    """Whether the error for an unknown name suggests a spelling, which takes milliseconds."""
    reads_meter: bool = False
    """Whether to report the present state and usage, instead of those last settled."""
    with_token: bool = False
    """Whether a sandbox's label keeps its access token."""


class Explain(msgspec.Struct, frozen=True, tag="explain"):
    """Requests an explanation of a process's exit or current state."""

    name: str
    bill: bool = False
    """Whether to return only the bill of an exited process."""


class SubmittedReward(msgspec.Struct, frozen=True):
    """A reward defined by a submission."""

    reward: RewardConfig
    options: str
    """Options of the reward's result verifier, as JSON because integers may exceed 64 bits."""
    alias: str = ""
    """The name in the fleet file, once the engine has given the reward a unique name."""


class Submit(msgspec.Struct, frozen=True, tag="submit"):
    """Submits processes to the engine."""

    id: str
    processes: tuple[ProcessConfig, ...]
    accounts: tuple[AccountConfig, ...] = ()
    sponsors: tuple[SponsorConfig, ...] = ()
    offers: tuple[SubmittedReward, ...] = ()
    folder: str = "/"
    attach: bool = False
    is_named: bool = True
    """Whether the client chose the names; if not, duplicates get a numeric suffix."""
    is_funded: bool = True
    """Whether the client specified funds; if not, they are capped at the grant's balance."""
    grant: str = ""
    """The grant token that pays; empty if an account pays."""
    job: Job = NEW_JOB
    """What a cluster job or a recovered job continues from. `folder` replaces its directory."""
    warnings: tuple[str, ...] = ()
    """Warnings about the submission, which are reported in the status of its first process."""
    fleet_warnings: tuple[str, ...] = ()
    """Those of `warnings` that concern the whole fleet file."""
    cluster_job: str = ""
    """For a batch that may run on any node, the JSON template of its jobs' cluster rows."""
    supersedes: str = ""
    """The name of an exited process of the operator that this grant's job takes over."""
    models: tuple[ModelConfig, ...] = ()
    checkpoint: str = ""
    """A checkpoint directory from which the only process, a VM, resumes.

    The engine owns the directory once it has accepted the submission.
    """
    tasks: TaskTemplate | None = None
    task_rows: EncodedRows = msgspec.field(default_factory=EncodedRows)
    """For a resume, only the rows that it adds, or the whole list if it corrects any."""
    tasks_max: int | None = None
    shuffle: int | None = None
    solved_min: str | None = None
    pick: str | None = None
    pick_margin: float | None = None
    is_retry: bool = False
    is_resume: bool = False
    has_new_judge: bool = False
    has_changed_judge: bool = False
    """Whether the engine has found that the judge's command or code differs from the last run's."""
    allows_new_agent: bool = False
    changed_env: tuple[str, ...] | None = ()
    """The variables that a judged batch's retry has added or changed; None if that is unknown."""
    missing_env: tuple[str, ...] = ()
    """The variables that the node did not keep, and that a retry has not brought again."""
    found_code: FoundCode | None = None
    code: TrackedCode | None = None
    """The code versions that the engine derived from `found_code` for a retry."""
    task_ids: tuple[str, ...] = ()
    retry_submission: str = ""
    """See `BatchRecord.submission`."""
    carried: str = ""
    """See `BatchRecord.carried`."""


class Kill(msgspec.Struct, frozen=True, tag="end"):
    """Terminates a process."""

    name: str
    reason: str
    cause: Cause = "kill_requested"
    is_binding: bool = False
    """Whether the cluster has already decided it, so that it must not fail.

    It then applies on a full disk too, and to a process that is still compiling.
    """


class Pause(msgspec.Struct, frozen=True, tag="pause"):
    """Pauses a process until `Resume`. The response is sent once it is frozen or on disk."""

    name: str
    role: Role = "owner"


class Resume(msgspec.Struct, frozen=True, tag="resume"):
    """Undoes `Pause`. The response is sent once the process can run again."""

    name: str
    role: Role = "owner"


class GetExecSocket(msgspec.Struct, frozen=True, tag="get_exec_socket"):
    """Looks up the socket that runs commands in a job's sandbox. The response is `ExecSocket`."""

    name: str


class SuspendVm(msgspec.Struct, frozen=True, tag="suspend_vm"):
    """Writes a VM to disk and holds it there. The response is `VmSuspended`.

    A held VM does not run until `ResumeVm`. `Kill` ends it without running it again.
    """

    name: str


class ResumeVm(msgspec.Struct, frozen=True, tag="resume_vm"):
    """Releases a held VM, or cancels a pending `SuspendVm`."""

    name: str
    note: str = ""
    """A warning to add to the process, such as why it was not moved."""


class Give(msgspec.Struct, frozen=True, tag="give"):
    """Transfers credits to a process's balance or to an account."""

    name: str
    credits: int
    is_account: bool = False


class Allow(msgspec.Struct, frozen=True, tag="allow"):
    """Raises a process's dollar limit, or lets it continue a loop. Grant holders may not."""

    name: str
    spend_max_microusd: int | None = None
    resume: bool = False


class Rebid(msgspec.Struct, frozen=True, tag="rebid"):
    """Changes a process's bid."""

    name: str
    bid_ppm: int | None = None
    urgency_millis: int | None = None
    reason: str = ""


class SetTimeout(msgspec.Struct, frozen=True, tag="timeout"):
    """Restarts a sandbox's timeout."""

    name: str
    timeout_ns: int
    on_timeout: Literal["kill", "pause"] | None = None


class SetNetwork(msgspec.Struct, frozen=True, tag="network"):
    """Replaces a sandbox's network rules."""

    name: str
    allow_out: tuple[str, ...]
    deny_out: tuple[str, ...]


class UseSandbox(msgspec.Struct, frozen=True, tag="use_sandbox"):
    """Checks that a job is running, and gives it a `sandbox` that has outlived its own job.

    `job` is empty for the key of the operator or a tenant. A sandbox that has another payer, or
    more hosts than the job, is left as it is.
    """

    job: str
    registered_s: float
    sandbox: str = ""
    warnings: tuple[str, ...] = ()
    """Warnings from the job's builds, each of which it gets once."""


class Lease(msgspec.Struct, frozen=True, tag="lease"):
    """Tells the engine how long this node may keep running its cluster jobs.

    The node runs cluster jobs under a time-limited lease, and `epoch` is the lease's generation
    number. Jobs of that generation may run until `until_ms` milliseconds after system boot.
    """

    epoch: int
    until_ms: int


class Renew(msgspec.Struct, frozen=True, tag="renew"):
    """Lets a cluster job run under the node's new lease after the previous lease expired."""

    name: str
    epoch: int


class Replicated(msgspec.Struct, frozen=True, tag="replicated"):
    """Confirms that the cluster has stored a `Checkpoint`."""

    pid: int
    version: int


class BoundUsage(msgspec.Struct, frozen=True, tag="bound_usage"):
    """Gets the most that a job can have used if its next attempt is lost without a `Checkpoint`."""

    process: ProcessConfig
    prior: JobUsage


class WriteStdin(msgspec.Struct, frozen=True, tag="input"):
    """Writes to a process's stdin. The response is sent when more data can be accepted."""

    name: str
    data: bytes
    is_last: bool = False


class ListAccounts(msgspec.Struct, frozen=True, tag="accounts"):
    """Lists accounts."""


class OpenAccount(msgspec.Struct, frozen=True, tag="open"):
    """Opens an account."""

    account: AccountConfig


class LimitAccount(msgspec.Struct, frozen=True, tag="limit_account"):
    """Sets or removes an account's daily limit on the cost of model calls."""

    name: str
    daily_microusd: int | None


class CloseAccount(msgspec.Struct, frozen=True, tag="close_account"):
    """Closes an unused account."""

    name: str


class MakeGrant(msgspec.Struct, frozen=True, tag="grant"):
    """Reserves energy for a grant and signs its token."""

    energy_uj: int | None
    holder: str
    account: str
    lasts_s: int
    cost_microusd: int | None = None
    modules: tuple[str, ...] = ()


class ListGrants(msgspec.Struct, frozen=True, tag="grants"):
    """Lists all grants, or only the caller's grant if the caller is a grant holder."""


class LimitGrant(msgspec.Struct, frozen=True, tag="limit_grant"):
    """Raises the limits of a grant; None keeps one."""

    grant: str
    energy_uj: int | None
    cost_microusd: int | None


class KeyTerms(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a model key. Issued keys depend on the order of the fields."""

    grant: str
    conversation_spend_max_microusd: int | None
    on_loop: Literal["warn", "refuse", "ignore"]
    discounts: tuple[str, ...] = ()


class UseKey(msgspec.Struct, frozen=True, tag="use_key"):
    """Checks a model key's grant and, for a call, opens the gateway for it."""

    terms: KeyTerms
    is_call: bool


class SetOpenReplies(msgspec.Struct, frozen=True, tag="open_replies"):
    """Names the keys whose replies are still being read, which the return of a grant waits for."""

    gateway_keys: frozenset[str]


class ForwardCalls(msgspec.Struct, frozen=True, tag="forward_calls"):
    """Announces calls of keys to other nodes' gateways, so that a shutdown waits for them."""


class RepliesDelivered(msgspec.Struct, frozen=True, tag="replies_delivered"):
    """Reports that no client of a key still waits for a reply or reads one."""


class Revoke(msgspec.Struct, frozen=True, tag="revoke"):
    """Revokes a grant or sub-grant."""

    grant: str


class SetReserved(msgspec.Struct, frozen=True, tag="set_reserved"):
    """Raises a process's `reserved_uj`, the energy that its home node has reserved for it.

    The response lists the process only if the process has such a reservation.
    """

    name: str
    credits: int
    may_grow: bool = False
    """Whether the home node has yet to say if it has more."""


class SizeShare(msgspec.Struct, frozen=True, tag="size_share"):
    """Gets the credits to reserve before a job starts on another node."""

    process: ProcessConfig


class ShareSize(msgspec.Struct, frozen=True, tag="share_size"):
    """The response to `SizeShare`."""

    credits: int


class ListPayments(msgspec.Struct, frozen=True, tag="list_payments"):
    """Gets what each process with a `reserved_uj` has paid, including for its sandboxes."""


class Payments(msgspec.Struct, frozen=True, tag="payments"):
    """The response to `ListPayments`, by process number."""

    credits: dict[int, int]


class CallsAnswered(msgspec.Struct, frozen=True, tag="calls_answered"):
    """Answers `CallsChanged` by process and report version; with None if the payer did not."""

    answers: list[tuple[int, int, Answer | None]]


class GetUsage(msgspec.Struct, frozen=True, tag="get_usage"):
    """Gets the usage of an exited process, which is zero if the process is unknown."""

    pid: int
    name: str
    """A node that has lost its state uses the same process IDs for other jobs."""


class GetSupply(msgspec.Struct, frozen=True, tag="count"):
    """Gets the node's credit totals."""


class GetNode(msgspec.Struct, frozen=True, tag="about"):
    """Gets the node's status."""


class GetMetrics(msgspec.Struct, frozen=True, tag="measure"):
    """Gets a metrics snapshot."""


class HideClusterBatches(msgspec.Struct, frozen=True, tag="hide_cluster_batches"):
    """Hides or shows this node's copies of the batches that move with its accounts."""

    on: bool


class SetSampling(msgspec.Struct, frozen=True, tag="follow"):
    """Enables or disables the once-a-second status samples."""

    on: bool


class SetSubscribed(msgspec.Struct, frozen=True, tag="subscribed"):
    """Tells the engine whether any client follows the node's events."""

    on: bool


type Operation = (
    ListProcesses
    | ListAttempts
    | GetProcess
    | Explain
    | Submit
    | SyncBatches
    | GetBatchRoom
    | GetTasks
    | GetRetrySubmission
    | Kill
    | Pause
    | Resume
    | GetExecSocket
    | SuspendVm
    | ResumeVm
    | Give
    | Allow
    | Rebid
    | SetTimeout
    | SetNetwork
    | UseSandbox
    | Lease
    | Renew
    | Replicated
    | BoundUsage
    | WriteStdin
    | ListAccounts
    | OpenAccount
    | LimitAccount
    | CloseAccount
    | MakeGrant
    | LimitGrant
    | UseKey
    | ForwardCalls
    | SetOpenReplies
    | RepliesDelivered
    | ListGrants
    | Revoke
    | SetReserved
    | SizeShare
    | ListPayments
    | ReportCalls
    | CallsAnswered
    | ReservationOperation
    | GetUsage
    | RewardOperation
    | LedgerOperation
    | GetSupply
    | GetNode
    | GetMetrics
    | HideClusterBatches
    | SetSampling
    | SetSubscribed
)


def must_replicate(operation: Operation) -> bool:
    """Returns whether a cluster must store a request's effect before it is acknowledged."""
    match operation:
        case Submit():
            return bool(operation.cluster_job)
        case Give():
            return operation.is_account
        case (
            OpenAccount() | LimitAccount() | CloseAccount() | MakeGrant() | LimitGrant() | Revoke()
        ):
            return True
        case _:
            return isinstance(operation, ReservationOperation | ReportCalls | SyncBatches)


class RpcRequest(msgspec.Struct, frozen=True):
    """A request from the API process to the engine."""

    number: int
    operation: Operation = msgspec.field(name="verb")
    grant: str = ""
    """The client's grant token; empty for the node's owner."""


class ErrorResult(msgspec.Struct, frozen=True, tag="refused"):
    """An error response."""

    code: str
    message: str
    hint: str | None = None


TOO_LARGE: Final = ErrorResult(
    "MX1006",
    "the request or its response is too large for the node",
    "select fewer jobs, or submit less at a time",
)


class Done(msgspec.Struct, frozen=True, tag="done"):
    """A success response with no payload."""


class ProcessList(msgspec.Struct, frozen=True, tag="processes"):
    """The response to requests that list, get or modify processes."""

    processes: list[Process]
    is_cluster_batch: bool = False
    """For `Kill` and `Allow`: whether it changed a portable batch, which the cluster must store."""


class SubmitResult(msgspec.Struct, frozen=True, tag="names"):
    """The response to `Submit`: the names of the created processes."""

    names: list[str]


class VmSuspended(msgspec.Struct, frozen=True, tag="vm_suspended"):
    """The response to `SuspendVm`. The engine deletes the directory when the VM resumes or ends."""

    directory: str
    size_bytes: int


class ExecSocket(msgspec.Struct, frozen=True, tag="exec_socket"):
    """The response to `GetExecSocket`."""

    process: Process
    path: str
    """Empty while the job is pending or starting, and for a job without a sandbox."""
    is_sandboxed: bool
    """Whether the job is a VM or a confined command."""
    is_tenant: bool


class Text(msgspec.Struct, frozen=True, tag="text"):
    """The response to `Explain`: human-readable text."""

    text: str


class AccountList(msgspec.Struct, frozen=True, tag="accounts"):
    """The response to requests that list or modify accounts."""

    accounts: list[Account]


class GrantMade(msgspec.Struct, frozen=True, tag="granted"):
    """The response to `MakeGrant`: the new grant and its token."""

    made: MadeGrant


class KeyAccess(msgspec.Struct, frozen=True, tag="key_access"):
    """The response to `UseKey`: the process's name and, for a call, the gateway's port and key."""

    name: str
    port: int = 0
    key: str = ""


class GrantList(msgspec.Struct, frozen=True, tag="grants"):
    """The response to requests that list or revoke grants."""

    grants: list[Grant]


class UsageResult(msgspec.Struct, frozen=True, tag="usage"):
    """The response to `GetUsage`."""

    used: Used
    call_credits: int = 0
    """The energy of its model calls that this node has not charged."""
    call_counts: tuple[int, ...] = ()
    is_accepted: bool = False
    """Whether its judge has accepted it."""
    is_final: bool = True
    """False while the usage of calls that a crash has interrupted may still arrive."""
    job_models: tuple[ModelBill, ...] = ()
    """The `models` of its status, which include those of the job's earlier attempts."""


class UsageBound(msgspec.Struct, frozen=True, tag="usage_bound"):
    """The response to `BoundUsage`."""

    usage: JobUsage


class SupplyResult(msgspec.Struct, frozen=True, tag="counted"):
    """The response that carries the node's credit totals."""

    supply: Supply


class NodeInfo(msgspec.Struct, frozen=True, tag="node"):
    """The response that carries the node's status."""

    node: Node
    cpu_power_mw: int = 0
    """The node's power without GPUs, for thermal control."""
    can_commit: bool = True
    """False if even the disk's reserve does not let the engine record exits."""
    silent_providers: tuple[str, ...] = ()
    """The model providers at which a call has been in flight for a long time."""
    is_shutting_down: bool = False
    is_quiescing: bool = False
    """Whether it has been told to stop. It lets short tasks end before it shuts down."""


type Result = (
    ErrorResult
    | Done
    | ProcessList
    | ShareSize
    | Payments
    | SubmitResult
    | VmSuspended
    | ExecSocket
    | ClusterBatches
    | BatchRoom
    | TaskPage
    | RetrySubmission
    | Shares
    | CallAnswers
    | Text
    | AccountList
    | GrantMade
    | GrantList
    | KeyAccess
    | UsageResult
    | UsageBound
    | RewardList
    | Verdicts
    | Ledgers
    | SupplyResult
    | NodeInfo
    | MetricsSnapshot
)


class RpcResponse(msgspec.Struct, frozen=True, tag="answer"):
    """A response from the engine to the API process."""

    number: int
    result: Result


class ProcessChanged(msgspec.Struct, frozen=True, tag="changed"):
    """Reports that a process was submitted, started, restarted or exited."""

    change: Change


class LogAppended(msgspec.Struct, frozen=True, tag="wrote"):
    """Reports that a process's log has grown to `length` bytes."""

    pid: int
    length: int


class Sampled(msgspec.Struct, frozen=True, tag="sampled"):
    """A status sample, sent once a second while there are subscribers."""

    sample: Sample


class Checkpoint(msgspec.Struct, frozen=True, tag="checkpoint"):
    """The usage that the cluster must assume for a job if this node fails now."""

    name: str
    pid: int
    version: int
    usage: JobUsage
    awaits_ledger: bool = False
    """Whether the cluster must also store this node's ledger, which has a call's reservation."""


class CallsChanged(msgspec.Struct, frozen=True, tag="calls_changed"):
    """Reports on model calls by process, for the node that holds the accounts of `home`."""

    home: str
    reports: list[tuple[int, Report]]


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """Reports that the engine is accepting requests."""


class DeliverReplies(msgspec.Struct, frozen=True, tag="deliver_replies"):
    """Reports that the engine refuses new calls, and awaits `RepliesDelivered`."""


type EngineMessage = (
    RpcResponse
    | ProcessChanged
    | LogAppended
    | Sampled
    | ResultLines
    | Checkpoint
    | CallsChanged
    | LedgerChanged
    | Ready
    | DeliverReplies
)
