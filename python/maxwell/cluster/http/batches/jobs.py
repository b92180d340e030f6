"""The submitter's view of a batch, and the rows that it makes from the batch's template row."""

from __future__ import annotations

import asyncio
import hashlib
import os
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.attempts import kept_attempt
from maxwell.cluster.core.job_status import funding_wait
from maxwell.cluster.core.state_schema import JudgedWork
from maxwell.cluster.jobs.spec import SPEC_BYTES_MAX
from maxwell.config.account_names import split_account
from maxwell.config.batches import INDEX_VARIABLE, member_name
from maxwell.config.shell_quoting import filled_command
from maxwell.errors import ConfigError
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.env_encryption import EnvEncryption
    from maxwell.config.tasks import TaskTemplate
    from maxwell.node.rpc.batch_messages import ClusterBatch
    from maxwell.records.recordings import RecordingSource
    from maxwell.records.task_results import TaskResult
    from maxwell.util.clock import Clock

_BATCH_KEYS: Final = frozenset(
    {"count", "parallel", "start_after", "failures_max", "total_spend_max", "preload"}
)
"""Settings that apply to a whole batch instead of each job."""


@dataclass(eq=False)
class PortableBatch:
    """An unfinished batch, with its state in the engine as of the last sync."""

    state: ClusterBatch
    template: JobRow
    tasks: TaskTemplate | None = None
    jobs: dict[int, BatchJob] = field(default_factory=dict[int, "BatchJob"])
    """The jobs that have left the queue and have not been counted, by index."""
    waiting: set[int] = field(default_factory=set[int])
    """The indexes of the jobs that no node has claimed."""
    nodes: set[str] = field(default_factory=set[str])
    """The nodes that have had one of its jobs."""
    funds_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Makes the jobs get their funds in order."""
    is_underfunded: bool = False
    """Whether a job waits for the account to reserve its funds."""

    @property
    def wait_reason(self) -> str:
        """Describes the batch's wait for funds, if there is one."""
        return funding_wait(self.template) if self.is_underfunded else ""

    @property
    def kill_reason(self) -> str | None:
        """Why the batch was killed, if it was."""
        cancellation = self.state.cancellation
        return cancellation.reason if cancellation and cancellation.outcome == "killed" else None

    def filled(self, values: list[str], result: TaskResult, encryption: EnvEncryption) -> JobRow:
        """Returns the template with the values of one task.

        Raises:
            ConfigError: MX1006 if they make the job too large for a row.
        """
        assert self.tasks is not None
        spec = encryption.submission_of(self.template)
        process = dict(spec.process or {})
        escalate = str(process.pop("escalate", ""))
        if (judged := result.judged_next) is not None:
            tasks = self.tasks.for_attempt(escalate, judged.number, judged.step)
        else:
            tasks = self.tasks.for_attempt(escalate, result.next_attempt, result.next_step)
        for key in process.keys() & {"command", "args"}:
            process[key] = filled_command(tasks, cast("list[str]", process[key]), values)
        env = cast("dict[str, str]", process.get("env", {}))
        process["env"] = tasks.environment(env, values)
        if spec.carried and tasks.folder:
            path = os.path.join(spec.carried.workdir, *tasks.fill([tasks.folder], values))
            spec.carried = replace(spec.carried, workdir=os.path.normpath(path))
        work = msgspec.json.encode(replace(spec, process=process)).decode()
        if len(msgspec.json.encode(work)) > SPEC_BYTES_MAX:
            raise ConfigError(
                f"its arguments and environment exceed a cluster job's {SPEC_BYTES_MAX >> 10} KiB",
                code="MX1006",
            )
        row = encryption.encrypt_row(replace(self.template, work=work, encrypted_env=""))
        if process.get("preload", True):
            row = replace(row, task_variables=tasks.task_variables(env))
        if escalate:  # An attempt that its node interrupts is repeated, preferably on another node.
            nodes = tuple(one.node for one in result.history[-1:] if one.verdict == "interrupted")
            restart = "lost" if row.restart == "never" else row.restart
            row = replace(row, restart=restart, failed_on=nodes)
        return replace(row, warnings=tuple(dict.fromkeys(row.warnings)))


def retry_input(template: JobRow, earlier: JobRow | None) -> JobRow:
    """Returns the row that keeps a batch's directory for a retry, given its previous run's.

    Its `files` keep the directories of the first and the previous run, for `JudgeInputs`.
    """
    process = msgspec.json.decode(template.work)["process"]
    files: dict[str, str] = {}
    if earlier is not None and "judge" in process:
        kept = msgspec.json.decode(earlier.work, type=api.Submission).files
        files = {"first": kept.get("first", earlier.sent), "previous": earlier.sent}
    spec = {"process": {"exclude": process.get("exclude", [])}, "files": files}
    work = msgspec.json.encode(spec).decode()
    return replace(template, id=f"{template.id}.retry", work=work, encrypted_env="")


def for_judge(row: JobRow, result: TaskResult, holder: str) -> JobRow:
    """Makes a task's job run only the judge, on the work of the earlier attempt `judged_next`."""
    attempt = result.judged_next
    assert attempt is not None, "BUG: there is nothing to judge"
    assert row.folder, "BUG: only a command has a judge, and it is portable only with --carry"
    others = tuple(one.result_id for one in result.history if one.number != attempt.number)
    return replace(
        row,
        judged=JudgedWork(attempt.result_id, kept_attempt(attempt), others),
        restart="lost",
        retries=0,
        result_streams=(),
        origin=holder,  # It returns no files, and the directory's node may not support its schema.
    )


class BatchJob:
    """One index of a batch. Every node derives the same name and ID for it.

    Attributes:
        attempt: distinguishes the successive jobs of one index; see `Batch.job_number`.
        recordings: the earlier processes whose model replies it reuses.
        may_exist: whether an earlier try, process or holder may have created its row.
        is_stored: whether its row has been seen, so that it must not be created again.
        is_funded: whether it may hold credits.
        task: creates its row or kills it.
    """

    def __init__(
        self,
        batch: PortableBatch,
        index: int,
        attempt: int = 0,
        recordings: tuple[RecordingSource, ...] = (),
        *,
        may_exist: bool,
    ) -> None:
        self.batch: Final = batch
        self.index: Final = index
        # An adopted batch whose name was taken is called `NAME@HOME`, like its account.
        self.name: Final = member_name(split_account(batch.state.name).name, index)
        self.attempt: Final = attempt
        self.recordings: Final = recordings
        key = f"{batch.template.id}\n{index}" + (f"\n{attempt}" if attempt else "")
        self.id: Final = hashlib.sha256(key.encode()).hexdigest()[:32]
        self.may_exist = self.is_funded = may_exist
        self.is_stored = False
        self.task: asyncio.Task[None] | None = None
        self.kill_at_ms = 0  # The earliest time for the next kill request.

    def row(self, template: JobRow, share: str, clock: Clock) -> JobRow:
        """Returns the job's first row, without the settings of the whole batch."""
        spec = msgspec.json.decode(template.work, type=api.Submission)
        settings = spec.process or {}
        process = {k: v for k, v in settings.items() if k not in _BATCH_KEYS}
        if total := settings.get("total_spend_max"):
            process.setdefault("spend_max", total)
        env = cast("dict[str, object]", process.get("env", {}))
        process["env"] = env | {INDEX_VARIABLE: str(self.index)}
        return replace(
            template,
            name=self.name,
            id=self.id,
            batch=self.batch.state.name,
            is_task=self.batch.tasks is not None,
            preload=bool(settings.get("preload")),
            preloads_tested="preload" not in settings and settings.get("count") != 1,
            has_follow_ups=self.batch.state.has_follow_ups,
            recordings=self.recordings,
            grants=(share,),
            avoided=self.batch.state.avoided_nodes,
            has_daily_limit=self.batch.state.has_daily_limit,
            work=msgspec.json.encode(replace(spec, process=process)).decode(),
            made_at=clock.utc_text(),
        )
