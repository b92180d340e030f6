"""JSON request and response models of the daemon's HTTP API.

The server, the clients and the OpenAPI document share these models. Measurements are integers with
the unit in the field name; user-supplied quantities are strings such as `"5 J"`.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from msgspec.structs import force_setattr, replace

from maxwell.config.replay_source import ReplaySource
from maxwell.records.api.abridged_text import (
    BRIEF_BYTES_MAX,
    TEXT_BYTES_MAX,
    abridge,
    abridge_warnings,
    surely_fits,
)
from maxwell.records.attempts import NO_ATTEMPTS, AttemptHistory
from maxwell.records.batch_standing import Standing
from maxwell.records.code_versions import BatchCode
from maxwell.records.exit_causes import Cause
from maxwell.records.gateway_load import GatewayLoad
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.heat_view import HeatView
from maxwell.records.judging import Judging
from maxwell.records.model_bill import Loop, ModelBill
from maxwell.records.old_exits import cause_of_old_record, id_column_of_old_record, is_old_conflict
from maxwell.records.pick import Pick
from maxwell.records.preload_bill import PreloadBill
from maxwell.records.rate_limits import CallWait, RateLimit
from maxwell.records.run_order import Shuffle
from maxwell.records.states import Outcome, ProcessState
from maxwell.records.task_results import CurvePoint, Scores, StepResult, Task, TaskList

API: Final = "/v1"
"""Path prefix of the API."""
LOGS_TYPE: Final = "application/vnd.maxwell.logs"
"""Content type of the framed log format in `maxwell.records.log_files`."""
TAR_TYPE: Final = "application/x-tar"
DIRECTORY_BYTES_MAX: Final = 256 << 20
"""The size limit of an uploaded working directory, which the guest keeps in memory."""


class Network(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """Narrows a sandbox's `allow_hosts` by names, wildcards, addresses and CIDR ranges."""

    allow_out: tuple[str, ...] = ()
    """Exceptions to `deny_out`."""
    deny_out: tuple[str, ...] = ()


class NewSandbox(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Makes a VM a sandbox: it gets no directory or variable of the host, and stays on its node."""

    timeout: str = "5 min"
    """The time until it is killed, which `/timeout` can change."""
    labels: dict[str, str] = {}
    """Text for the client's own use, which the job's status repeats."""
    wants_internet: bool = False
    """Whether the client asked for open network access. Without the host `*`, it is warned."""
    network: Network = Network()
    owner: str = ""
    """The full name of a running job on this node, whose bill, limits and lifetime it shares."""
    stays: bool = False
    """Whether it outlives that job."""


class Timeout(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to restart a sandbox's timeout. It also restarts when a pause ends."""

    timeout: str
    on_timeout: Literal["kill", "pause"] | None = None
    """Unchanged if omitted."""


class Sandbox(msgspec.Struct, kw_only=True, frozen=True):
    """The settings of a sandbox that is not exiting."""

    labels: dict[str, str]
    expires_unix_ms: int
    on_timeout: Literal["kill", "pause"]
    cores: int
    memory_max_bytes: int
    disk_max_bytes: int
    allow_hosts: tuple[str, ...]
    timeout_ms: int | None = None
    """The length of its last timeout, which restarts when a pause ends."""
    is_timed_out: bool = False
    """Whether its timeout has paused it."""
    network: Network = Network()
    is_stopping: bool = False
    """Whether its VM is ending. It then restarts from its disk, or gets a `stop_reason`."""
    stop_reason: str = ""
    """Why the node has paused it, and how long its files are kept."""
    owner: str = ""
    """The name of the job that it belongs to, if any."""
    stays: bool = False
    """Whether it outlives its job, or has outlived one."""


class CarriedPaths(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """The directory that `carry` copies. A job's absolute paths into it refer to the copy."""

    root: str
    """Its absolute path."""
    workdir: str = "."
    """The working directory up to its first placeholder, relative to `root`."""
    venv: str = ""
    """The virtual environment to activate, relative to `root`."""

    def __post_init__(self) -> None:
        for path in (self.workdir, self.venv):
            if path.startswith("/") or ".." in path.split("/") or "\0" in path + self.root:
                raise ValueError("expected a relative path inside `root`")
        if not self.root.startswith("/"):
            raise ValueError("`root` must be an absolute path")


class Submission(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to run one process or all processes of a fleet file."""

    id: str = ""
    """Client-generated idempotency key of at most 64 characters."""
    process: dict[str, object] | None = None
    """The keys of a `[[process]]` table. If `name` is omitted, the node picks a unique one."""
    fleet: str | None = None
    """The path of a fleet file on the node's machine."""
    files: dict[str, str] = {}
    """Maps paths used in `module`, `stdin` and `fleet` to the SHA-256 of uploaded files."""
    inputs: dict[str, str] = {}
    """Read-only input files of a module: maps each guest path to a key of `files`."""
    folder: str = "/"
    """Base directory for relative paths."""
    attach: bool = False
    """Whether the client writes the standard input of the process."""
    carry: bool = False
    """Whether to copy the command's directory if another cluster node runs it. Most VMs can
    move between nodes without it."""
    carried: CarriedPaths | None = None
    """The carried directory; by default, the working directory up to its first placeholder."""
    umask: int | None = None
    """The umask of commands that do not set their own."""
    masked_files: list[str] = []
    """Files, besides `.env`, whose provider keys a confined command must not see. Relative paths
    start from the command's directory."""
    directory: str = ""
    """The SHA-256 of an uploaded tar archive that becomes the working directory of a VM."""
    has_default_parallel: bool = False
    """Whether `parallel` is only an upper bound. A batch with a dollar limit then starts its jobs
    as the model provider has room."""
    tasks: TaskList | None = None
    """Runs `process` as a batch with one job for each row. With `is_resume`, adds the new rows.
    With `has_new_judge` too, it may correct the `judge_only` values of earlier rows."""
    tasks_max: int | None = None
    """Runs only this many tasks from the start of the batch, and leaves the rest for a resume."""
    shuffle: int | None = None
    """The seed of a random order in which a new batch starts its tasks, and picks its pilot."""
    solved_min: str | None = None
    """The share of tasks that the batch must solve, such as `80%`. A resume keeps it if omitted."""
    pick: str | None = None
    """`best` or `cheapest` runs only the rows that help to choose one of the variants. A resume
    keeps it if omitted, and completes the table with `none`."""
    pick_margin: float | None = None
    """How far `cheapest` may be below the best: points of the share solved, or else of grades."""
    is_retry: bool = False
    """Whether to run the unsuccessful tasks of the finished batch that `process` names."""
    is_resume: bool = False
    """With `is_retry`, whether to run only what is unfinished, and give no task another try."""
    has_new_judge: bool = False
    """With `is_resume`, whether `judge` first judges the kept attempts again, even if unchanged.
    A pilot then keeps its size by default."""
    allows_new_agent: bool = False
    """With `is_retry`, whether the agent may have changed since its first verdict."""
    task_ids: list[str] = []
    """The only tasks that a retry runs, from the first step: IDs, job names or indexes."""
    withheld_env: list[str] = []
    """The variables that the node did not keep for a retry, and which `env` must have again."""
    carry_node: str = ""
    """For a retry, the cluster node that has the `carry` directory, if it forwarded the batch."""
    sandbox: NewSandbox | None = None

    def __post_init__(self) -> None:
        # Authorization and placement recognize a command by its key, also for an entry point.
        if self.process and "image" in self.process and "module" not in self.process:
            self.process.setdefault("command", [])


class Upload(msgspec.Struct, kw_only=True, frozen=True):
    """The status of a file in the node's upload store."""

    digest: str
    """Hex SHA-256 of the file."""
    bytes: int
    is_here: bool


class BatchProgress(msgspec.Struct, kw_only=True, frozen=True):
    """The number of a batch's jobs in each state."""

    count: int
    parallel: int
    queued: int
    active: int
    """Jobs that hold a slot: starting, running or waiting for a retry."""
    judging: int = 0
    """Those of them whose judges have run on the batch's own node for over a second."""
    succeeded: int
    failed: int
    cancelled: int
    """Jobs that were removed from the queue without starting."""
    failed_indexes: tuple[int, ...] = ()
    """Indexes of the first 1,000 jobs that failed."""
    earlier_successes: int = 0
    """The part of `succeeded` that precedes the latest retry."""
    earlier_truncated: int = 0
    """The number of replies that a limit cut before the latest retry."""
    failures: dict[str, int] = {}
    """The number of failed jobs for each of up to 20 causes, as a `Cause` or in words."""
    delays_ns: dict[str, int] = {}
    """How long ended jobs' calls waited, by the `LimitKind` that last held each, or `funds`."""
    total_spend_max_microusd: int | None = None
    columns: tuple[str, ...] = ()
    """The columns of its task list."""
    vary: dict[str, list[str]] = {}
    """The values of the columns that `--vary` added. Each task's combinations are adjacent rows.
    With `--repeat N`, the last name is `repetition`, with the values 1 to N."""
    task_bytes: int = 0
    """The size of that list."""
    has_exact_values: bool = False
    """False if a release up to 0.6.0 stored the list, in which `null` may mean an empty value."""
    id_column: str = ""
    """The column that names its tasks: `id`, or a unique `task_id`, `instance_id` or
    `question_id`."""
    task_folder: str = ""
    """Its working directory, from the first component with a placeholder."""
    run_id: str = ""
    """The suffix of its attempts' directories, once another batch has renamed them aside."""
    escalate: str = ""
    """The name whose value each of `steps` sets."""
    steps: tuple[StepResult, ...] = ()
    """Empty without an escalation."""
    curve: tuple[CurvePoint, ...] = ()
    """Solved tasks against cost, in up to 64 points; empty without a task list."""
    avoided_nodes: dict[str, int] = {}
    """The nodes that get its jobs only if no other can, with their failures in a row."""
    silent_nodes: tuple[str, ...] = ()
    """The nodes that are down, and may still be running jobs that count as failed."""
    scores: Scores | None = None
    """None if its tasks' results are not recorded."""
    score_counts: dict[str, int] = {}
    """With `scores`: the tasks that are `solved`, `unsolved`, `unscored` (including cancelled ones)
    and `solved_without_extra_tries`. Queued and active tasks are not counted."""
    earlier_failures: int = 0
    """The part of `failed` that the latest `retry` or `resume` left as it was."""
    tasks_max: int | None = None
    """Set if only this many tasks run, as a pilot. Like `count`, it counts each variant."""
    shuffle: Shuffle | None = None
    """The order in which its tasks start; None for that of the list."""
    solved_min: str = ""
    """The share that it must solve. The route `threshold` has the outcome."""
    omitted: int = 0
    """The part of `cancelled` that `tasks_max` or a retry of chosen tasks left out."""
    judge_error: str = ""
    """The text with which the judge keeps failing, while no task is solved."""
    has_judge: bool = False
    is_judge_suspect: bool = False
    """Whether it stopped because its judge's verdicts look wrong. `resume` overrules that."""
    attempt_cost_microusd: int = 0
    """The mean confirmed cost of a paid attempt, on the step where that is highest."""
    standing: Standing | None = None
    """Set while it competes with other judged batches for a resource of the node that holds it."""
    total_spent_microusd: int = 0
    """Once it has finished, the amount that counts against its total, which can exceed its bill."""
    can_run_again: bool = True
    """False if the node did not keep its submission, as for a batch from a fleet file."""
    is_graded: bool = False
    """Whether its scored tasks have grades, from `--grade` or from a judge function."""
    pick: Pick | None = None
    """Set if it runs only the rows that help to choose a variant."""
    skipped: int = 0
    """The rows that `pick` has ended without. No other count includes them."""
    grade_max: int | None = None
    """The highest possible grade, if the submission states it."""
    code: BatchCode | None = None
    """The versions of its agent and its judge. Releases up to 0.6.0 did not record them."""
    replay: ReplaySource | None = None
    """The run whose replies it reuses."""
    is_offline: bool = False
    """Whether it replays that run with a total of zero, and so makes no new call."""

    def __post_init__(self) -> None:
        if not self.id_column:
            force_setattr(self, "id_column", id_column_of_old_record(self.columns))

    @property
    def has_judge_files(self) -> bool:
        """Whether its judge has code or data whose edit would give a `resume` work."""
        judges = self.code.judges if self.code else ()
        return any(judge.files or judge.input_count for judge in judges[-1:])

    @property
    def grade_floor(self) -> float | None:
        """The grade of a task that was rejected without one. None unless it `is_graded`."""
        if not self.is_graded:
            return None
        return self.scores.grade_floor if self.scores else 0.0

    @property
    def outside_pilot(self) -> int:
        """The number of rows that the pilot leaves out; 0 if it is not a pilot."""
        return 0 if self.tasks_max is None else self.count - self.tasks_max

    def is_in_pilot(self, index: int) -> bool:
        """Returns whether a row belongs to the pilot. Without a pilot, all rows do."""
        if self.tasks_max is None:
            return True
        turn = index if self.shuffle is None else self.shuffle.turn_of(index)
        return turn <= self.tasks_max

    def is_listed(self, task: Task) -> bool:
        """Returns whether tables show a row. They omit one outside the pilot that never ran."""
        return self.is_in_pilot(task.index) or task.result.attempts > 0

    @property
    def has_unfinished(self) -> bool:
        """Whether any task may lack a verdict, or have a step left."""
        unsolved = self.scores.unsolved.count if self.scores else 0
        if self.steps:
            unsolved = min(unsolved, self.steps[-1].unsolved)
        return self.succeeded + unsolved + self.skipped < self.count

    @property
    def retryable(self) -> int:
        """The unsuccessful tasks, unless they were skipped or failed an escalation's last step."""
        if self.skipped:
            return self.count - self.succeeded - self.skipped
        if self.steps and self.scores is not None:
            return self.count - self.succeeded - self.scores.unsolved.count
        return self.count - self.succeeded - sum(last.unsolved for last in self.steps[-1:])


class PublishedPort(msgspec.Struct, frozen=True):
    """A TCP port that the job's node forwards into its sandbox."""

    port: int
    """The port inside the sandbox."""
    host_port: int
    host: str = "127.0.0.1"
    """The listening address on the node that runs the job."""


class Process(msgspec.Struct, kw_only=True, frozen=True):
    """The current or final status of a process."""

    name: str
    pid: int
    """Process ID; a node never reuses one."""
    account: str
    state: ProcessState
    kind: Literal["module", "command"]
    what: str
    """The module or command line, as submitted. A long one is cut and ends with `…`."""
    quoted: str = ""
    """The same with shell quoting; empty in the records of earlier releases."""
    submitted_at: str
    """Submission time in UTC, ISO 8601."""
    age_ms: int
    """Time from submission until now, or until the process exited."""
    balance_credits: int
    """The process's remaining balance."""
    paid_credits: int
    earned_credits: int
    energy_uj: int
    power_mw: int
    bid_ppm: int
    price_ppm: int
    memory_bytes: int
    results: int = 0
    bankrupt_in_ms: int | None = None
    """Time until the balance reaches zero at the current rate; None if it is not falling."""
    outcome: Outcome | None = None
    """How the process ended; None while it is active."""
    cause: Cause | str | None = None
    """Why the process ended; None while it is active. Later versions may add values."""
    reason: str | None = None
    """The cause in words, or what an active process or batch waits for. The text may change."""
    exit_code: int | None = None
    restarts: int = 0
    """Number of times the process was restarted."""
    restart: str = "never"
    """The restart policy."""
    attempts: AttemptHistory = NO_ATTEMPTS
    holder: str = ""
    """The holder of the grant that pays for the process; empty if an account pays."""
    qualified_name: str | msgspec.UnsetType = msgspec.UNSET
    """`NAME@GRANT_ID`, which is unambiguous; set only in the operator's view of a grant's job."""
    bits_q32: int = 0
    """Verified information that the process has produced, in units of 2^-32 bits."""
    node: str | msgspec.UnsetType = msgspec.UNSET
    """The node that runs the process; set only in a cluster."""
    used_uj: int = 0
    """Energy counted against `energy_max`: all charges and model calls, across restarts."""
    rent_credits: int = 0
    """The part of `paid_credits` that paid for memory."""
    preload_bill: PreloadBill | None = None
    """The cost of a batch's shared processes, which its totals include.

    A job has the part that was paid when it exited, and its own totals exclude that.
    """
    models: tuple[ModelBill, ...] = ()
    """Usage and cost of the process's model API calls, across restarts."""
    call_wait: CallWait | None = None
    """The model calls that a rate limit or the cap on model power is holding, if any."""
    loop: Loop | msgspec.UnsetType = msgspec.UNSET
    """The loop that was detected in an active job, until its conversation makes progress."""
    spend_max_microusd: int | None = None
    has_soft_limit: bool = False
    """Whether the dollar limits, including a batch's total, only stop new model calls."""
    discounts: tuple[str, ...] = ()
    """The values of `--discount`."""
    has_transcripts: bool = False
    """Whether it keeps the requests and replies of its model calls."""
    energy_max_uj: int | None = None
    default_budget_uj: int | None = None
    """The budget derived from the process's limits, if it was submitted without funds."""
    paused: bool = False
    """Whether the process is paused, for any reason. Its `state` is then `broke` or `pending`."""
    paused_by_user: bool = False
    """Whether the pause lasts until `maxwell resume`. Other pauses end with `maxwell fund`."""
    pause_reserve_credits: int = 0
    """The balance at which the process pauses; 0 if it does not pause."""
    limit_reached: bool = False
    """Whether the process reached a lifetime limit and will not be restarted."""
    warnings: tuple[str, ...] = ()
    fleet_warnings: tuple[str, ...] = ()
    """Those of `warnings` that concern the whole fleet file, if this is its first process."""
    vm_backend: str = ""
    """The monitor of a command that runs in a VM, and whether it uses KVM; otherwise empty."""
    image: str = ""
    """The image of a VM, as submitted."""
    vm_state: str = ""
    """`running`, `suspended` (paused on disk) or `held` (on disk while it is being moved)."""
    checkpoint_bytes: int = 0
    """The size of a suspended VM on disk."""
    ports: tuple[PublishedPort, ...] = ()
    """The published ports; empty until the process starts."""
    gpu: GpuBill | None = None
    """The cards' part of the bill for this attempt."""
    gpus_awaited: int = 0
    """The number of cards that the process is queued for."""
    gpus: tuple[str, ...] = ()
    """The UUIDs of the assigned cards; empty until the process starts."""
    directory_id: str = ""
    """Identifies the uploaded working directory, from which results can be downloaded."""
    result_id: str | msgspec.UnsetType = msgspec.UNSET
    """Identifies the files and logs that a cluster keeps of an exited job, or is `empty`."""
    has_conflicts: bool | msgspec.UnsetType = msgspec.UNSET
    """With `results_missing`, whether a task's files had to be saved under new names."""
    setback: str | msgspec.UnsetType = msgspec.UNSET
    """`paused`, `crowded` or `lost_file`, if that may have made a batch's command fail."""
    has_spent_default_budget: bool | msgspec.UnsetType = msgspec.UNSET
    """True if the command of a batch's job has ended because it used up that budget by itself."""
    error: str | msgspec.UnsetType = msgspec.UNSET
    """The line of output with which the command of a batch's job, or else its judge, failed."""
    error_kind: str | msgspec.UnsetType = msgspec.UNSET
    """The kind of that error, if Maxwell recognizes it: a `variable` is not set, a sandbox lacks a
    `file` or one that is `hidden` on purpose, or a judge lacks the job's `work`; otherwise `setup`,
    `outage`, `answer` or `crash`."""
    missing_file: str | msgspec.UnsetType = msgspec.UNSET
    """The `file` that its sandbox lacked, relative to its project."""
    judging: Judging | msgspec.UnsetType = msgspec.UNSET
    """Set once a job's command has finished and gone to its judge, whatever became of that."""
    batch: BatchProgress | msgspec.UnsetType = msgspec.UNSET
    """Set if this record describes a batch. Its energy, credits and models total its jobs."""
    is_in_batch: bool | msgspec.UnsetType = msgspec.UNSET
    """True for a job of a batch; omitted for any other, or if not recorded."""
    sandbox: Sandbox | msgspec.UnsetType = msgspec.UNSET

    def __post_init__(self) -> None:
        if self.outcome is not None and self.cause is None:
            force_setattr(self, "cause", cause_of_old_record(self.outcome, self.reason))
        if self.cause == "results_missing" and self.has_conflicts is msgspec.UNSET:
            force_setattr(self, "has_conflicts", is_old_conflict(self.reason))
        # This also bounds the records that earlier releases have stored or send.
        for field, value in self._abridged_fields(TEXT_BYTES_MAX).items():
            force_setattr(self, field, value)

    def abridged(self, bytes_max: int) -> Process:
        """Returns the status with its command line, reason and warnings cut to `bytes_max` each."""
        fields = self._abridged_fields(bytes_max)
        return replace(self, **fields) if fields else self

    def _abridged_fields(self, bytes_max: int) -> dict[str, object]:
        length = max(len(self.what), len(self.quoted), len(self.reason or ""))
        if self.warnings:  # One more character for each covers its quotes and comma.
            length = max(length, sum(map(len, self.warnings)) + len(self.warnings))
        if surely_fits(length, bytes_max):
            return {}
        warnings = abridge_warnings(self.warnings, bytes_max)
        omitted = set(self.warnings).difference(warnings)
        return {
            "what": abridge(self.what, bytes_max),
            "quoted": abridge(self.quoted, bytes_max),
            "reason": self.reason and abridge(self.reason, bytes_max),
            "warnings": warnings,
            "fleet_warnings": tuple(text for text in self.fleet_warnings if text not in omitted),
        }

    @property
    def awaits_gpus(self) -> bool:
        """Whether the process is queued for cards."""
        return self.gpus_awaited > 0


class Submitted(msgspec.Struct, kw_only=True, frozen=True):
    """The response to a submission."""

    processes: list[str]
    """Names of the created processes. A batch has one name."""


class UnreachedNode(msgspec.Struct, frozen=True):
    """A node that learns of a change only when it returns, and the most that it can still spend."""

    node: str
    spendable_microusd: int | None
    """None if no dollar limit is known to apply there. For an account, the amount is per day."""
    spendable_uj: int | None
    """None if no energy limit is known to apply there."""

    @property
    def amount(self) -> str:
        """The amounts in words."""
        from maxwell.units import format_cost, format_energy

        microusd, energy_uj = self.spendable_microusd, self.spendable_uj
        if microusd == energy_uj == 0:
            return "nothing"
        cost = "any dollar amount" if microusd is None else f"up to {format_cost(microusd)}"
        return cost if energy_uj is None else f"{cost} and up to {format_energy(energy_uj)}"


class Account(msgspec.Struct, kw_only=True, frozen=True):
    """An account that pays for processes."""

    name: str
    balance_credits: int
    share_ppm: int
    """The account's share of the node's income."""
    processes: int
    """Number of active processes that the account pays for."""
    daily_spend_max_microusd: int | None = None
    """The limit on the cost of model calls per UTC day, shared with the account's grants."""
    spent_today_microusd: int = 0
    """The cost of model calls on the current UTC day, without those in flight."""
    is_dollar_only: bool = False
    """Whether it has no energy limit, and draws CPU time and memory from the `default` account."""
    resets_at: str = ""
    """When `spent_today_microusd` returns to zero, in ISO 8601 format."""
    node: str | msgspec.UnsetType = msgspec.UNSET
    """The node that holds the credits; set only for the operator of a cluster."""
    unreached: list[UnreachedNode] | msgspec.UnsetType = msgspec.UNSET
    """The lost home node that a new limit has not reached; set only if there is one."""
    unconfirmed_today_microusd: int = 0
    """The part of `spent_today_microusd` that is assumed for calls with unknown usage."""
    unconfirmed_today_credits: int = 0
    """The credits that it and its grants have paid today for those calls' assumed energy."""


class NewAccount(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to open an account."""

    name: str
    share: str = "0 %"
    """Share of the node's income, deducted from the `default` account's share."""
    funds: str = "0 J"
    """Opening balance, transferred from the `default` account."""
    spend_max: str | None = None
    """Daily limit on the cost of model calls, such as `5 USD/day`."""


class AccountLimit(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to change an account's daily limit."""

    spend_max: str | None
    """The new limit, such as `5 USD/day`; null removes the limit."""


class Grant(msgspec.Struct, kw_only=True, frozen=True):
    """An energy budget that an account has delegated to the bearer of a token."""

    id: str
    holder: str
    """Name of the intended recipient."""
    account: str
    """The account that funded the grant and is refunded when it ends."""
    energy_uj: int
    """Energy reserved for the grant, or the limit of a narrowed grant; 10^18 if unlimited."""
    left_uj: int
    """Energy still available. Without a limit, the credits that the grant holds right now."""
    cost_microusd: int | None = None
    """Spending limit for model calls; None if unlimited."""
    spent_microusd: int = 0
    """Amount spent on model calls, including the reservations of those in flight."""
    expires_at: str
    """Expiry time in UTC, ISO 8601."""
    processes: int = 0
    """Number of active processes that the grant pays for."""
    node: str | msgspec.UnsetType = msgspec.UNSET
    """The node that holds the credits; set only for the operator of a cluster."""
    unreached: list[UnreachedNode] | msgspec.UnsetType = msgspec.UNSET
    """The nodes that a revocation has not reached; set only if there are any."""
    unconfirmed_microusd: int = 0
    """The part of `spent_microusd` that is assumed for calls with unknown usage."""
    unconfirmed_uj: int = 0
    """The energy that it has paid for those calls, and that `left_uj` therefore lacks."""


class NewGrant(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to create a grant."""

    energy: str | None = None
    """The energy to reserve. Without it, `spend_max` is the only limit."""
    holder: str = "anybody"
    """Name of the intended recipient."""
    account: str = "default"
    """The account that funds the grant."""
    expires: str = "7 d"
    """Duration until the grant expires."""
    spend_max: str | None = None
    """Spending limit for model calls, such as `1 USD`."""
    modules: list[str] = []
    """Allowed module digests, as `sha256:…`; empty allows any workload."""


class MadeGrant(msgspec.Struct, kw_only=True, frozen=True):
    """A newly created grant and its token."""

    token: str
    """The grant's bearer token, which is returned only once."""
    grant: Grant
    warnings: list[str] = []


class GrantLimit(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to raise a grant's limits to new totals."""

    grant: str
    """The grant's ID or token."""
    spend_max: str | None = None
    energy: str | None = None


class NewGrantEnv(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request for the variables with which any program spends a grant on model calls."""

    grant: str
    """The grant's token."""
    conversation_spend_max: str | None = None
    on_loop: str | None = None
    """`warn`, `refuse` or `ignore`."""
    discount: str | None = None
    """`cache`, `flex` or `cache,flex`."""


class GrantEnv(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The base URLs and keys that spend a grant. The same request always gets the same key."""

    variables: dict[str, str]
    """Over HTTPS, the URLs have the request's `Host`. Otherwise they are on the node's loopback."""
    name: str
    """The name under which the key's calls are listed, from its first call."""
    discounts: tuple[str, ...] = ()
    """The discounts that apply to the key's calls."""


class Revocation(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to revoke a grant."""

    grant: str
    """A grant ID or token. A narrowed token revokes only that sub-grant."""


class Fund(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to add credits to a process or an account.

    A process is funded from its paying account. An account is funded from the `default` account.
    """

    energy: str | None = None
    spend_max: str | None = None
    """Instead of `energy`: a higher limit on the cost of a process's or a batch's model calls."""
    resume: bool = False
    """Instead of `energy`: lets a process that `on_loop` has paused continue its loop."""


class Bid(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to change a process's bid. Set either `price` or `urgency`."""

    price: float | None = None
    """Credits per microjoule."""
    urgency: float | None = None
    """From 0 to 1. The automatic bid is urgency × the process's balance / its `horizon`."""
    reason: str = ""
    """Why the bid changes, in at most 500 characters. `maxwell why` lists the latest reasons."""


class Kill(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to terminate a process."""

    reason: str = "requested by the user"
    """Why the process is killed. Only the first 4 KiB are kept."""

    def __post_init__(self) -> None:
        self.reason = abridge(self.reason, BRIEF_BYTES_MAX)


class Gpu(msgspec.Struct, kw_only=True, frozen=True):
    """One of a node's cards."""

    uuid: str
    name: str
    state: str
    """`free`, `assigned` to one of the node's jobs, `busy` outside the node, or `unusable`."""
    reason: str = ""
    """Why the card is busy or unusable."""


class Node(msgspec.Struct, kw_only=True, frozen=True):
    """The status of a node."""

    version: str
    started_at: str
    """Daemon start time in UTC, ISO 8601."""
    uptime_ms: int
    cells: int
    power_cap_mw: int | None
    """The power cap; None if the node runs on a fixed budget."""
    power_mw: int
    """Current power draw."""
    price_ppm: int
    """Mean price of recent CPU time slices, in millionths of a credit per microjoule."""
    energy_uj: int
    """Energy metered since the daemon started."""
    provenance: str
    """`silicon` if a hardware counter measures energy, otherwise `modelled`."""
    minted_credits: int
    burned_credits: int
    processes: int
    """Number of active processes."""
    ended: int
    """Number of processes that have exited since the daemon started."""
    state: str
    """Path of the state directory."""
    temperature_mc: int | None = None
    """Temperature in millidegrees Celsius; None without a valid sensor reading."""
    heat: HeatView | None = None
    """The state of thermal control; None without `[heat]`."""
    vm_progress: str = ""
    """The current step while the node prepares a VM image or template; otherwise empty."""
    scheduler: str = "freezer"
    """The active scheduler of Linux commands and VMs: `freezer` or `kernel`."""
    scheduler_ejection: str | None = None
    """Linux's reason, if it has ejected the kernel scheduler and the freezer has taken over."""
    scheduler_ejections: int = 0
    """How often Linux has ejected the kernel scheduler since the daemon started."""
    gpus: tuple[Gpu, ...] = ()
    gateway: GatewayLoad = GatewayLoad()
    rate_limits: tuple[RateLimit, ...] = ()
    """The limits that hold model calls, or did in the last five minutes."""
    problem: str = ""
    """Why the node's storage keeps it from accepting work; empty if it does not."""
    model_uj: int = 0
    """The estimated energy of this node's model calls since the daemon started."""
    model_cost_microusd: int = 0
    """The cost of those calls."""

    @property
    def usable_gpus(self) -> int:
        """The number of cards that the node can assign."""
        return sum(card.state != "unusable" for card in self.gpus)


class VmSupport(msgspec.Struct, kw_only=True, frozen=True):
    """How a node runs VMs."""

    backend: str
    """The monitor, and whether it uses KVM."""
    is_emulated: bool
    progress: str = ""
    """The current step while the node prepares an image or template; otherwise empty."""


class Supply(msgspec.Struct, kw_only=True, frozen=True):
    """The node's credit totals, cumulative across restarts."""

    opening_credits: int
    """Credits created as the node's initial balance on its first start."""
    budget_credits: int
    """Credits created by the operator's `--budget` option."""
    power_credits: int
    """Credits minted from the part of the power cap available to processes."""
    cap_uj: int
    """Total energy that the power cap allowed: power multiplied by time."""
    provenance: str
    """Whether the joules are measured or modelled, as in `Node`."""
    held_credits: int
    """Credits held in accounts, excluding grants."""
    granted_credits: int
    """Credits held in grants."""
    leased_credits: int
    """Credits held in the balances of processes."""
    escrowed_credits: int
    """Credits reserved for sponsors' rewards and for outbound requests."""
    burned_credits: int
    """Credits spent on energy."""
    commons_credits: int
    """Credits paid to the commons."""
    expired_credits: int
    """Credits that expired unspent, paid for jobs on other nodes, or moved to another node."""
    adopted_credits: int = 0
    """Credits created for the balances that this node took over from other nodes."""


class Moment(msgspec.Struct, kw_only=True, frozen=True):
    """A historical sample of the node's price, power and model calls."""

    at_ms: int
    """Unix time in milliseconds."""
    price_ppm: int
    power_mw: int
    model_uj: int = 0
    """The estimated energy of this node's model calls since the daemon started."""
    model_cost_microusd: int = 0
    """The cost of those calls."""


class Error(msgspec.Struct, kw_only=True, frozen=True):
    """An API error response."""

    code: str
    """An error code such as `MX2002`, documented by `maxwell explain`."""
    message: str
    hint: str | None = None
    more: list[Error] = []
    """Additional errors in the same file."""
    unreached: list[UnreachedNode] | msgspec.UnsetType = msgspec.UNSET
    """The nodes that a failed revocation or limit has not reached; set only if there are any."""


class Sample(msgspec.Struct, kw_only=True, frozen=True):
    """A snapshot of the node and its processes, sent to subscribers once a second."""

    node: Node
    processes: list[Process]
    """The active processes and batches; in a cluster, those of all nodes."""
    cluster_power_mw: int | msgspec.UnsetType = msgspec.UNSET
    """Total power of all nodes that are up; set only in a cluster."""


type What = Literal["submitted", "started", "ended", "restarted", "paused", "resumed"]
"""The kinds of process lifecycle event."""


class Change(msgspec.Struct, kw_only=True, frozen=True):
    """A process lifecycle event."""

    change: What
    process: Process
