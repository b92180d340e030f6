"""The reader of a saved run, which starts no node, runs nothing and writes nothing.

The directory is untrusted input. Its results are in its export or, if it has none, in the databases
of its node.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, Self

from maxwell.batch.runs.result_files import ResultFiles
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.saved_logs import SEGMENT_BYTES_MAX, log_name, read_frames
from maxwell.batch.runs.saved_process import SavedProcess
from maxwell.records.batch_run import read_batch_run
from maxwell.records.log_files import ATTACHED_BYTES_MAX
from maxwell.records.run_directory import BATCH_FILE, NODE_DIR, STATUS_FILE
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.batch.runs.results import Results, RunStatus, SavedJob
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Task


class SavedRun:
    """The `NodeReader` of a run directory. `with` closes its files.

    Attributes:
        name: that of its batch or single job.

    Raises:
        MaxwellError: MX1002, also from any method, if a file is missing or damaged; MX2009 if a
            newer release saved it.
    """

    def __init__(self, path: Path) -> None:
        self.name: Final = read_batch_run(path / BATCH_FILE).name
        with ExitStack() as stack:
            self.files: Final = stack.enter_context(RunFiles(path))
            status = self.files.read(STATUS_FILE, RECORD_BYTES_MAX)
            self.results: Final = self._open_results(status)
            stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.results.close()
        self.files.close()

    @property
    def status(self) -> RunStatus:
        return self.results.status

    def process(self, name: str) -> SavedProcess:
        """Returns a handle for a job or the batch, without checking that it exists."""
        return SavedProcess(self, name)

    def processes(self, *, ended: bool = False) -> list[Process]:
        """Lists the batch and all jobs if `ended` is true, because none of them is active."""
        if not ended:
            return []
        batches = [self.status.process] if self.status.process.batch else []
        return [*batches, *(job.process for job in self.jobs())]

    def tasks(self) -> Iterator[Task]:
        """Yields the batch's tasks in order; none for a single job."""
        return self.results.tasks()

    def jobs(self) -> Iterator[SavedJob]:
        """Yields every process, including judges and sandboxes, by name and then by number."""
        return self.results.jobs()

    def frames(self, pid: int, directory: str = "") -> Iterator[tuple[int, bytes]]:
        """Yields a process's output, or its log in a subdirectory such as `calls`."""
        is_attached = not (directory or self.status.process.batch)
        bytes_max = ATTACHED_BYTES_MAX if is_attached else SEGMENT_BYTES_MAX
        return read_frames(self.files, log_name(pid, directory), bytes_max)

    def _open_results(self, status: bytes | None) -> Results:
        if status is not None:
            return ResultFiles(self.files, status)
        from maxwell.batch.runs.node_results import NodeResults

        return NodeResults(self.files, NODE_DIR, self.name)
