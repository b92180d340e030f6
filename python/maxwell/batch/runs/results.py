"""The records of a saved run, and the interface of the two places that can hold them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.api.models import Process
from maxwell.records.judging import KeptAttempt
from maxwell.records.withheld import Withheld

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.task_results import Task

SCHEMA: Final = "maxwell.results/1"
RECORD_BYTES_MAX: Final = 16 << 20
"""JSON can make a task's row of 512 KiB six times as long, and the rest is for its attempts."""
_WIDTH_MAX: Final = 1_024
"""Well above the columns and the steps that a node accepts."""
_NULL: Final = msgspec.Raw(b"null")


class RunStatus(msgspec.Struct, frozen=True, kw_only=True, tag_field="schema", tag=SCHEMA):
    """The final status of a run. Only `process` and `has_energy_meter` exist for earlier releases.

    Attributes:
        process: the batch, or the single job.
        has_energy_meter: whether a hardware counter measured the jobs' own energy.
        saved_at: the time in UTC, ISO 8601.
        version: that of the Maxwell that saved it.
        sizes: the bytes of each other file, which reveal a truncated or mixed copy.
        withheld: what a shared copy lacks; None in a run's own directory.
        is_finished: False in a shared copy of a killed run.
        lost_outputs: the scored tasks whose deciding attempt has lost a log or its record since
            they were signed.
    """

    process: Process
    has_energy_meter: bool = False
    saved_at: str = ""
    version: str = ""
    sizes: dict[str, int] = {}
    withheld: Withheld | None = None
    is_finished: bool = True
    lost_outputs: int = 0


class _OutputSize(msgspec.Struct):
    stdout_bytes: int = 0


_decode_output_size: Final = msgspec.json.Decoder(_OutputSize | None).decode


class JobDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a node's `ExitedProcess` that only an explanation needs. They stay encoded."""

    record: msgspec.Raw = _NULL
    history: msgspec.Raw = _NULL
    bid_reasons: tuple[str, ...] = ()
    earlier: msgspec.Raw = _NULL
    kept: KeptAttempt | None = None


class SavedJob(JobDetails, frozen=True, kw_only=True):
    """A node's `ExitedProcess`."""

    process: Process

    def logged_bytes(self) -> int:
        """Returns the size of its output on both streams, or 0 if its record is damaged."""
        try:
            parts = [_decode_output_size(part) for part in (self.record, self.earlier)]
        except ValueError, RecursionError, msgspec.MsgspecError:
            return 0
        return sum(part.stdout_bytes for part in parts if part is not None)


class NoResults(ConfigError):
    """A run's node has not accepted its batch, or its single job has not exited."""


class ExportSource(Protocol):
    """The results and logs of one batch or job, such as a `SavedRun`. See there for the methods."""

    @property
    def status(self) -> RunStatus: ...

    def tasks(self) -> Iterator[Task]: ...

    def jobs(self) -> Iterator[SavedJob]: ...

    def frames(self, pid: int, directory: str = "") -> Iterator[tuple[int, bytes]]: ...


class Results(Protocol):
    """The results of a run. Every method raises `ConfigError` (MX1002) if they are damaged."""

    @property
    def status(self) -> RunStatus: ...

    def tasks(self) -> Iterator[Task]:
        """Yields all tasks of a batch, in order."""
        ...

    def rows(self) -> Iterator[dict[str, str]]:
        """Yields only the `values` of each task, which may be faster."""
        ...

    def task(self, index: int) -> Task:
        """Returns a task, whose index must be within the batch's count."""
        ...

    def jobs(self) -> Iterator[SavedJob]:
        """Yields every exited process, ordered by name and then by number."""
        ...

    def jobs_named(self, name: str) -> list[SavedJob]:
        """Returns the processes that have had a name, oldest first."""
        ...

    def close(self) -> None: ...


def task_count(process: Process) -> int:
    """Returns the number of a run's tasks, which is 0 for a single job."""
    return process.batch.count if process.batch else 0


def check_size(process: Process) -> None:
    """Raises `ValueError` if a status describes more work than any batch can have."""
    from maxwell.config.batches import BATCH_COUNT_MAX
    from maxwell.config.variants import rows_per_task

    if not (progress := process.batch):
        return
    if not 0 < progress.count <= BATCH_COUNT_MAX:
        raise ValueError(f"a batch cannot have {progress.count:,} tasks")
    if max(len(progress.columns), len(progress.vary), len(progress.steps)) > _WIDTH_MAX:
        raise ValueError("the batch has too many columns or steps")
    if not 0 < rows_per_task(progress.vary) <= progress.count:
        raise ValueError("the batch's variants do not match its tasks")
