"""The cluster state stored in JetStream: one row per node and one per job.

Rows change only by compare-and-set. `maxwell.cluster.ledger` replicates the balances.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.config.job_options import JOB_OPTIONS, SCHEMA_MIN
from maxwell.records.directory_use import TaskDirectory
from maxwell.records.job_usage import NO_USAGE, JobUsage
from maxwell.records.judging import KeptAttempt
from maxwell.records.model_bill import ModelBill
from maxwell.records.preload_bill import PreloadBill, add_preload_bills
from maxwell.records.recordings import RecordingSource

PARTIAL_TRANSCRIPT_SCHEMA: Final = 10
"""The first schema whose nodes count the space of a result only once, although it is replaced."""
# No row holds an option that always pins its job.
SCHEMA_VERSION: Final = max(option.schema for option in JOB_OPTIONS if option.pins != "always")
"""The newest row schema that this release supports; see `row_versions`."""
ROW_BYTES_MAX: Final = 512 << 10
"""Size limit of a row, including a job's arguments and environment. NATS allows 1 MiB."""
LEASE_MS: Final = 20_000
"""A node pauses its cluster jobs after this long without a confirmed heartbeat."""
MARGIN_MS: Final = 2_000
"""Delay between lease expiry and takeover, which allows for 10% clock drift."""
HEARTBEAT_MS: Final = 4_000

type NodeState = Literal["up", "draining", "fenced", "left"]
type JobState = Literal["waiting", "reserved", "running", "ended"]
type Restart = Literal["never", "lost", "on-failure", "always"]
OVERHEATED: Final = ("distress", "asleep")
"""Thermal states in which a node evacuates its jobs to protect its hardware."""


class Endpoint(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The server to which a job's model calls go."""

    provider: str
    origin: str = ""
    """The scheme, host and port that a job has chosen; empty for each node's own setting."""

    def __str__(self) -> str:
        return f"{self.provider} at {self.origin}" if self.origin else self.provider

    def is_known_to(self, node: NodeRow) -> bool:
        """Returns whether a node has an address for the endpoint."""
        return bool(self.origin) or self.provider in node.providers


class ProviderProbe(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The result of a node's latest test connection to an endpoint."""

    endpoint: Endpoint
    error: str = ""
    callers: tuple[str, ...] = ()
    """The latest batches and single jobs whose calls to it have failed on the node.

    An empty name stands for calls that are still in flight.
    """


class NodeRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A node's status as of its last heartbeat."""

    name: str
    id: str
    """The ID of the state directory, which distinguishes nodes with the same name."""
    epoch: int
    """Incremented when the node restarts, or rejoins after peers marked it as failed."""
    schema: int = 1
    schema_max: int = 1
    """The newest schema version that the node supports."""
    beat: int = 0
    """A random number, by which a node recognises its own heartbeats."""
    state: NodeState = "up"
    is_removed: bool = False
    """Set by `maxwell node rm`, and cleared by the node's next heartbeat.

    The row is not deleted, because a node that reuses the name must continue from its epoch.
    """
    cells: int = 0
    price_ppm: int = 1_000_000
    """The node's price per joule."""
    headroom_mw: int = 0
    """The node's spare power capacity."""
    power_mw: int = 0
    jobs: int = 0
    version: str = ""
    heat: str = ""
    """The thermal state; empty without a sensor."""
    temperature_c: float | None = None
    heat_at: str = ""
    """The host and port of the node's thermal controller."""
    pilot: int = 0
    """The numeric ID of the node's thermal controller."""
    bound: tuple[str, ...] | None = ()
    """Names of active processes that can run only on this node; None if too many to list."""
    runs_vms: bool = False
    """Whether the programs that VMs need are installed."""
    providers: tuple[str, ...] = ()
    """The model providers that the node's environment configures."""
    discount_ppm: int = 0
    """The credits per microjoule that the node waives for jobs that leave an overheated peer."""
    has_evacuees: bool = False
    """Whether the node runs a job at that discount."""
    instance: str = ""
    """Identifies the machine's boot and the copy of the state directory that wrote this row."""
    memory_bytes: int = 0
    """The memory that the node has for jobs; 0 if unknown."""
    adopted: tuple[str, ...] = ()
    """The nodes whose accounts this node has taken over."""
    has_env_key: bool = False
    """Whether the node has a key to encrypt jobs' environment variables."""
    gpus: int = 0
    """The number of cards that the node can assign."""
    free_gpus: int = 0
    problem: str = ""
    """Why the node has stepped aside until it recovers; empty if it is healthy."""
    drain_deadline: str = ""
    """Until when its drain leaves running jobs alone, in UTC, ISO 8601; cleared at that time."""
    probes: tuple[ProviderProbe, ...] = ()
    """Empty unless calls have failed on some node; see `provider_probes`."""
    key_secret: str = ""
    """Decrypts the model keys that the node has issued; see `SharedSecrets`."""

    @property
    def is_up(self) -> bool:
        """Whether the node is running jobs and serving requests."""
        return self.state in ("up", "draining")

    @property
    def is_outdated(self) -> bool:
        """Whether the node last ran a release that this one cannot share a cluster with."""
        return self.schema_max < SCHEMA_MIN


class TopUp(msgspec.Struct, frozen=True, gc=False):
    """Credits added to a job that runs on a node other than its home node."""

    grant: str
    """The ID of the credit reservation on the node that the job was submitted to."""
    credits: int


class RemoteAttempt(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One run of a job on a node other than its home node, which holds the paying account.

    The attempt stays in the job's row until the home node has paid the bill.
    """

    node: str
    fence: int
    grant: str
    """The ID of the credit reservation on the node that the job was submitted to."""
    pid: int = 0
    """The process ID on the executing node; 0 until started."""
    gifts: tuple[TopUp, ...] = ()
    """Credits added to the job during this remote run."""
    discount_ppm: int = 0
    """The credits per microjoule that the executing node deducts from the bill."""
    used: tuple[int, ...] = ()
    """The `Used.counters` of a bill that could not be delivered."""
    call_credits: int = 0
    """That bill's `Bill.call_credits`, the energy of its model calls."""
    call_counts: tuple[int, ...] = ()
    """That bill's `Bill.call_counts`."""
    is_accepted: bool = False
    """Whether the results in `used` include its judge's acceptance."""


class AttemptCost(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The energy and credits of one or more finished attempts."""

    energy_uj: int = 0
    paid_credits: int = 0
    earned_credits: int = 0
    discount_credits: int = 0
    """The evacuation discount, which `paid_credits` excludes."""
    bits_q32: int = 0
    """The verified bits."""
    preload_bill: PreloadBill | None = None

    def __add__(self, other: AttemptCost) -> AttemptCost:
        return AttemptCost(
            self.energy_uj + other.energy_uj,
            self.paid_credits + other.paid_credits,
            self.earned_credits + other.earned_credits,
            self.discount_credits + other.discount_credits,
            self.bits_q32 + other.bits_q32,
            add_preload_bills(self.preload_bill, other.preload_bill),
        )


NO_COST: Final = AttemptCost()


class VmCheckpoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A suspended VM that may be resumed once, with what remains of its limits."""

    id: str
    holders: tuple[str, ...]
    """The nodes that have a verified copy, in order of preference."""
    funds: int = 0
    """The job's balance when it was suspended."""
    default_budget_uj: int | None = None
    run_ms: int = 0
    """The time for which the attempt that wrote it ran, until `VmJob.run_ms` includes it."""


class VmJob(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The state of a job that runs in a VM, and therefore continues when it moves."""

    image: str = ""
    """The digest of the root image; empty until the first node has built the default image."""
    memory_max_bytes: int = 0
    """The guest's memory limit, which bounds the size of its checkpoints."""
    checkpoint: VmCheckpoint | None = None
    suspended: tuple[tuple[str, int], ...] = ()
    """The entries of `JobRow.previous` that the following attempt continued."""
    cost: AttemptCost = NO_COST
    """The cost of the attempts that the current one continues."""
    run_ms: int = 0
    """The run time of those attempts, which counts against the deadline."""
    events: tuple[str, ...] = ()
    """The latest moves, failed moves and restarts, for `maxwell why`."""
    is_implicit: bool = False
    """Whether it was submitted without `--carry`, and so starts on its home node if it can."""
    providers: tuple[str, ...] = ()
    """The former place of `JobRow.providers`. Only `row_versions` reads it."""
    excluded: tuple[str, ...] = ()
    """Relative paths in the submitted directory that were not sent and must not be written."""
    has_unsaved_files: bool = False
    """Whether files are missing from `JobRow.folder` that the guest did not delete."""
    results_error: str = ""
    """Why results of an attempt that the current one continues are missing."""
    bid_ppm: int | None = None
    urgency_millis: int | None = None
    """With `bid_ppm`, the latest `maxwell bid`. At most one of them is set."""


class JudgedWork(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The finished attempt of a task whose judge a job runs, instead of its command."""

    result_id: str
    attempt: KeptAttempt
    other_results: tuple[str, ...] = ()
    """Those of the task's other attempts, whose files the judge must not see."""


class SavedWork(msgspec.Struct, frozen=True, gc=False):
    """The fields with which a job's row ends if its node fails before its judge has finished."""

    fence: int
    ending: str
    folder: str
    copies: tuple[str, ...]


class JobRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The specification and scheduling state of a cluster job."""

    name: str
    id: str
    """Distinguishes jobs that reuse a name."""
    home: str
    """The node that received the submission and holds the paying account."""
    work: str
    """The submission as JSON, with files referenced by SHA-256."""
    schema: int = 1
    """The schema version that a node must support to run the job or update this row."""
    account: str = "default"
    """The paying account, on the node that the job was submitted to."""
    funds: int = 0
    """The credits reserved each time the job starts."""
    cores: int = 1
    """The number of cores that the job requires; 0 for all cores of any node."""
    gpus: int = 0
    """The number of cards that the job requires on one node."""
    folder: str = ""
    """The SHA-256 of the latest archive of the `--carry` directory."""
    result_streams: tuple[str, ...] = ()
    """The output streams that the job's rewards read."""
    encrypted_env: str = ""
    """The job's environment variables, if `work` omits them; see `env_encryption`."""
    copies: tuple[str, ...] = ()
    """The nodes that store `folder`, once an attempt has changed it."""
    sent: str = ""
    """The SHA-256 of the directory archive as submitted."""
    folder_at: str = ""
    """The `--carry` directory's path; cleared once results are copied there."""
    origin: str = ""
    """The node that has the `--carry` directory, if it forwarded the job to the home node."""
    warnings: tuple[str, ...] = ()
    """Warnings about files skipped when the job's directory was sent, saved or written back."""
    restart: Restart = "never"
    retries: int = 0
    """The maximum number of failed attempts to retry under `on-failure`."""
    failures: int = 0
    """The number of earlier attempts that failed; see `exit_policy.counts_as_failure`."""
    retry_delay_ns: int = 0
    """The backoff before the next or current attempt starts."""
    restarts: int = 0
    previous: tuple[tuple[str, int], ...] = ()
    """The node and process ID of the latest earlier attempts, oldest first."""
    previous_cost: AttemptCost = NO_COST
    """The total cost of earlier attempts, except those whose node failed."""
    made_at: str = ""
    """The submission time in UTC, ISO 8601."""
    state: JobState = "waiting"
    """See `job_phases`."""
    node: str = ""
    """The node that runs, has reserved or is being offered the job."""
    epoch: int = 0
    """The assigned node's `NodeRow.epoch` when it claimed the job."""
    fence: int = 0
    """The fencing token: incremented when a node claims the job, to invalidate older attempts."""
    pid: int = 0
    """The process ID on the assigned node."""
    grants: tuple[str, ...] = ()
    """IDs of unused credit reservations that will pay for attempts on other nodes."""
    lives: tuple[RemoteAttempt, ...] = ()
    """Runs of the job on other nodes that its `home` node has not paid for yet."""
    refused: tuple[str, ...] = ()
    """Nodes that did not accept the job."""
    ending: str = ""
    """The exit record or error, as JSON."""
    reason: str = ""
    """Why the job is waiting or was rejected."""
    usage: JobUsage = NO_USAGE
    """The job's cumulative usage, which carries over to its next restart.

    Exact after the job exits; an upper bound while a job with a lifetime limit is running.
    """
    checkpoint: tuple[int, int] = (0, 0)
    """The fencing token and version of the last checkpoint written to `usage`."""
    superseded_on: str = ""
    """The node on which a pinned process last reused this finished job's name."""
    vm: VmJob | None = None
    evacuated_from: str = ""
    """The overheated node that the previous attempt left."""
    discount_ppm: int = 0
    """The latest attempt's `RemoteAttempt.discount_ppm`, which outlasts its bill."""
    batch: str = ""
    memory_bytes: int = 0
    """The memory that a node must have free to take the job."""
    is_urgent: bool = False
    """Whether the job joins a node's auction without waiting for cores."""
    failed_on: tuple[str, ...] = ()
    """The nodes of the latest failed attempts, which a retry avoids."""
    avoided: tuple[str, ...] = ()
    """The nodes on which its batch fails."""
    is_paused: bool = False
    """Whether `maxwell pause` applies, so that the next attempt starts paused."""
    is_paced: bool = False
    """Whether a node takes the batch's jobs only as its provider has room."""
    has_default_parallel: bool = False
    """Whether it is paced at least on the nodes where a job of its batch has called a model."""
    is_task: bool = False
    """Whether its batch has a task list, so that conflicting results fail it."""
    task_directory: TaskDirectory | None = None
    """The directory that its results claim, with a `path` relative to `folder_at`."""
    has_daily_limit: bool = False
    """Whether its account has a daily limit, so that its models need a price."""
    kill_reason: str | None = None
    """Set once a kill is stored, after which no further attempt starts."""
    losses: int = 0
    """How many attempts in a row were soon lost or, with `restart = "always"`, soon ended."""
    providers: tuple[str, ...] = ()
    """The model providers that a node must have configured to run the job."""
    awaits_space: bool = False
    """Whether the results wait until `directory_node` can write to its disk again."""
    lost_bills: tuple[tuple[int, tuple[ModelBill, ...]], ...] = ()
    """The fence and last `usage.models` of attempts on failed nodes."""
    overbilled: tuple[ModelBill, ...] = ()
    """By how much `lost_bills` proved too high when their nodes returned."""
    judged: JudgedWork | None = None
    has_follow_ups: bool = False
    """Whether its batch, and not `restart`, repeats a command or judge that was not scored."""
    saved_work: SavedWork | None = None
    preload: bool = False
    """Whether its batch has the option `preload`, which the `work` of a single job cannot hold."""
    preloads_tested: bool = False
    """See `ProcessConfig.preloads_tested`."""
    task_variables: tuple[str, ...] = ()
    """See `ProcessConfig.task_variables`."""
    recordings: tuple[RecordingSource, ...] = ()
    """The processes whose replies its attempt reuses, oldest first.

    A node of schema 9 drops them, so that those replies are paid for again.
    """

    @property
    def result_id(self) -> str:
        """The `Process.result_id` under which the current attempt's result is kept."""
        return f"{self.id}.{self.fence}"

    @property
    def own_recordings(self) -> tuple[RecordingSource, ...]:
        """The job's own processes that its attempt continues. Its result names them too."""
        return tuple(source for source in self.recordings if not source.is_borrowed)

    @property
    def is_claimed(self) -> bool:
        """Whether `node` has the job's current attempt, which it may not have started yet."""
        return self.state in ("reserved", "running")

    @property
    def is_placeholder(self) -> bool:
        """Whether the row only reserves the name of a pinned process on `superseded_on`."""
        return bool(self.superseded_on) and not self.work

    @property
    def is_replaceable(self) -> bool:
        """Whether a new job may take the row without losing a bill or a result."""
        has_results = self.folder_at and self.folder != self.sent
        return self.state == "ended" and not (self.lives or has_results)

    @property
    def is_settled(self) -> bool:
        """Whether the job has ended, is paid for and has no results left to deliver."""
        return self.state == "ended" and not (self.lives or self.grants or self.folder_at)

    @property
    def is_movable(self) -> bool:
        """Whether the job can leave a node after it has started."""
        return self.restart != "never" or self.vm is not None

    @property
    def awaits_its_node(self) -> bool:
        """Whether no peer restarts or ends the job if its node fails."""
        return self.restart == "never" and self.kill_reason is None

    @property
    def vm_checkpoint(self) -> VmCheckpoint | None:
        """The checkpoint from which the job continues, until a node has resumed it."""
        return None if self.vm is None else self.vm.checkpoint

    @property
    def directory_node(self) -> str:
        """The node that writes the job's results to `folder_at`."""
        return self.origin or self.home
