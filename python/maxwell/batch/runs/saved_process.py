"""Answers for a saved job or batch what a node answers for a live one."""

from __future__ import annotations

import warnings
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.batches import member_name, split_member_name
from maxwell.errors import CHOICES_MAX, ConfigError, NodeError, choices_hint, near_miss
from maxwell.records.log_files import NOTE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.batch.runs.results import SavedJob
    from maxwell.batch.runs.saved_run import SavedRun
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.call_list import ModelCall
    from maxwell.records.comparison import Comparison
    from maxwell.records.task_results import Task
    from maxwell.records.threshold import Threshold
    from maxwell.records.transcript import Exchange

_HINT_NAMES_MAX: Final = 200
"""The number of jobs that a spelling suggestion considers."""


class SavedProcess:
    """The `ProcessReader` of a saved job or batch. Nothing runs, so `follow` has no effect."""

    def __init__(self, run: SavedRun, name: str) -> None:
        self.node: Final = run
        self.name: Final = name

    def info(self) -> Process:
        if self.name == self.node.name:
            return self.node.status.process
        return self._latest.process

    def why(self) -> str:
        if (status := self.info()).batch:
            from maxwell.batch.views.summary import explain_batch

            return explain_batch(status)
        return self._explain_job()

    def tasks(self, *, outputs: bool = False, length_max: int | None = None) -> Iterator[Task]:
        progress = self._require_batch()
        if not outputs:
            return self.node.tasks()
        from maxwell.batch.runs.saved_outputs import with_outputs

        return with_outputs(self.node, has_judge=progress.has_judge, length_max=length_max)

    def task(self, index: int) -> Task | None:
        count = self._require_batch().count
        return self.node.results.task(index) if 1 <= index <= count else None

    def compare(self, *columns: str) -> Comparison:
        from maxwell.batch.comparison.groups import ComparisonBuilder

        builder = ComparisonBuilder(self.info(), columns)
        for task in self.tasks():
            builder.add(task)
        return builder.comparison(has_energy_meter=self.node.status.has_energy_meter)

    def threshold(self, solved_min: str | None = None) -> Threshold:
        from maxwell.batch.views.threshold import ThresholdBuilder

        builder = ThresholdBuilder(self.info(), solved_min)
        for task in self.tasks():
            builder.add(task)
        return builder.threshold()

    def output(
        self,
        *,
        follow: bool = True,
        previous: bool = False,
        all_attempts: bool = False,
        attempt: int = 0,
    ) -> Iterator[tuple[int, bytes]]:
        del follow
        pids = self.pids(previous=previous, all_attempts=all_attempts, attempt=attempt)
        first_number = self.info().restarts + 2 - len(pids)
        for number, pid in enumerate(pids, first_number):
            if number > first_number:
                yield NOTE, f"restarted: attempt {number}\n".encode()
            yield from self.node.frames(pid)

    def calls(
        self, *, follow: bool = False, on_gap: Callable[[str], object] = warnings.warn
    ) -> Iterator[ModelCall]:
        from maxwell.batch.runs.saved_calls import job_calls, task_calls
        from maxwell.records.call_list import CallGap

        del follow
        if (status := self.info()).batch:
            items = (item for task in self.tasks() for item in task_calls(self.node, task))
        else:
            items = job_calls(self.node, status)
        for item in items:
            if isinstance(item, CallGap):
                on_gap(f"some model calls may be missing: {item.reason}")
            else:
                yield item

    def transcript(self, *, on_gap: Callable[[str], object] = warnings.warn) -> Iterator[Exchange]:
        from maxwell.batch.runs.saved_calls import batch_transcript, job_transcript
        from maxwell.records.call_list import CallGap

        if (status := self.info()).batch:
            items = batch_transcript(self.node, self.tasks())
        else:
            items = job_transcript(self.node, status)
        for item in items:
            if isinstance(item, CallGap):
                on_gap(item.reason)
            else:
                yield item

    def pids(
        self, *, previous: bool = False, all_attempts: bool = False, attempt: int = 0
    ) -> list[int]:
        """Returns the processes whose logs the options of `output` select, oldest first."""
        if previous + all_attempts + bool(attempt) > 1:
            raise ConfigError(
                "previous, all, attempt and pid are mutually exclusive", code="MX1009"
            )
        if (job := self.info()).batch:
            raise ConfigError(
                f"{self.name!r} is a batch, which has no log of its own",
                hint=f"name one of the jobs that `maxwell report {self.name}` lists",
            )
        if all_attempts:
            return [*job.attempts.pids, job.pid]
        if not (previous or attempt):
            return [job.pid]
        if previous and job.attempts.pids:
            return [job.attempts.pids[-1]]
        if pid := self._earlier_pid(attempt):
            return [pid]
        wanted = f"attempt {attempt} in a batch" if attempt else "previous attempt"
        raise ConfigError(
            f"process {self.name!r} has no {wanted}",
            code="MX1006",
            hint=f"run `maxwell logs {self.name}` to show its latest attempt",
        )

    def _earlier_pid(self, attempt: int) -> int:
        """Returns the process of the task's attempt or, for 0, its previous one; else 0."""
        if (task := self._own_task) is None:
            return 0
        if attempt:
            return next((one.latest_pid for one in task.result.history if one.number == attempt), 0)
        return task.result.pids[-2] if len(task.result.pids) > 1 else 0

    @cached_property
    def _own_task(self) -> Task | None:
        batch, index = split_member_name(self.name)
        if batch != self.node.name or not self.node.status.process.batch:
            return None
        return self.node.process(batch).task(index)

    @cached_property
    def _jobs(self) -> list[SavedJob]:
        return self.node.results.jobs_named(self.name)

    @property
    def _latest(self) -> SavedJob:
        if self._jobs:
            return self._jobs[-1]
        if (task := self._own_task) is not None and task.result.outcome == "cancelled":
            event = "skipped" if task.result.is_skipped else "cancelled before it started"
            raise NodeError(
                f"job {self.name!r} was {event}: {task.result.reason}",
                code="MX2002",
                hint=f"run `maxwell why {self.node.name}` for details",
            )
        raise NodeError(f"process {self.name!r} not found", code="MX2002", hint=self._name_hint())

    def _name_hint(self) -> str:
        batch, index = split_member_name(f"{self.node.name}-{self.name}")
        progress = self.node.status.process.batch
        if progress and batch == self.node.name and index <= progress.count:
            return f"did you mean {member_name(batch, index)!r}?"
        jobs = {job.process.name for job in islice(self.node.jobs(), _HINT_NAMES_MAX)}
        if close := near_miss(self.name, [self.node.name, *jobs]):
            return f"did you mean {close!r}?"
        has_few_jobs = not self.node.status.process.batch and len(jobs) <= CHOICES_MAX
        return choices_hint(self.name, jobs if has_few_jobs else [self.node.name])

    def _require_batch(self) -> BatchProgress:
        if not (progress := self.info().batch):
            raise ConfigError(
                f"{self.name!r} is a single job, not a batch",
                hint=f"use `maxwell why {self.name}` for a single job",
            )
        return progress

    def _explain_job(self) -> str:
        from maxwell.engine.job_status import (
            ExitedProcess,
            explain_kept_attempt,
            explain_process,
        )
        from maxwell.util.printable_text import escaped

        def decoded(job: SavedJob) -> ExitedProcess:
            try:
                return msgspec.json.decode(msgspec.json.encode(job), type=ExitedProcess)
            except (ValueError, RecursionError, msgspec.MsgspecError) as error:
                raise self.node.files.error("", f"the record of {self.name!r}: {error}") from error

        if bytes(self._latest.record) == b"null":  # A node's copy has only the status.
            job = self._latest.process
            return f"{job.name} {job.outcome}: {escaped(job.reason or job.cause or '')}\n"
        text = explain_process(decoded(self._latest))
        if (kept := self._latest.kept) is None:
            return text
        attempts = (decoded(job) for job in self._jobs if job.process.pid == kept.pid)
        return text + explain_kept_attempt(kept, next(attempts, None))
