"""Writes the files of a shared copy: an export of what may be published, with its logs."""

from __future__ import annotations

import gzip
import json
from tempfile import NamedTemporaryFile
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.publishing.logs import (
    may_be_judged,
    published_calls,
    published_output,
    published_transcript,
    require_clean_output,
)
from maxwell.batch.runs.command_redaction import CommandRedaction
from maxwell.batch.runs.export import write_export
from maxwell.batch.runs.results import RECORD_BYTES_MAX, SavedJob
from maxwell.batch.runs.saved_logs import LogCopies, log_name, read_frames
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.batch_run import BatchRunFile
from maxwell.records.judging import KeptAttempt
from maxwell.records.list_digest import describe_tasks
from maxwell.records.log_files import ATTACHED_BYTES_MAX, NOTE, frame
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE
from maxwell.records.run_files import RunFiles
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.batch.publishing.masking import Masker
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.runs.results import ExportSource
    from maxwell.market.receipts.cose import Signer
    from maxwell.records.task_results import Task
    from maxwell.records.withheld import Withheld

_GIT_FILES: Final = {".gitattributes": b"* -text -filter\n", ".gitignore": b"!*\n"}
"""Keep git from converting line ends, and from leaving out files such as `*.log`."""
_INCOMPLETE: Final = NOTE, b"the rest of the log is missing\n"


def write_copy(
    source: ExportSource,
    publication: Publication,
    directory: Path,
    signer: Signer | None,
    *,
    is_finished: bool = True,
) -> None:
    """Writes a copy to an existing directory, and checks that no secret can be read from it.

    Raises:
        MaxwellError: the source cannot be read, or the copy has a secret (`SecretFound`).
        OSError: the files cannot be written.
    """
    process = publication.status
    marker = BatchRunFile(process.name, is_single=not process.batch)
    files = _GIT_FILES | {BATCH_FILE: msgspec.json.encode(marker) + b"\n"}
    if publication.history is not None:
        files[HISTORY_FILE] = publication.history
    for name, content in files.items():
        (directory / name).write_bytes(content)
    redaction = CommandRedaction(process.name, publication.history)
    with RunFiles(directory) as written, NamedTemporaryFile(dir=directory) as jobs:
        with LogCopies(directory) as logs, gzip.open(jobs.name, "wb", compresslevel=1) as lines:
            for job in source.jobs():
                size_bytes = _copy_logs(source, publication, job, logs)
                record = _published_job(publication, redaction.job(job), size_bytes)
                lines.write(msgspec.json.encode(record) + b"\n")
        published = _Published(source, publication, written, jobs.name, is_finished=is_finished)
        write_export(published, directory, signer)
    with SavedRun(directory) as copy:
        require_clean_copy(copy, publication)


class _Published:
    """The `ExportSource` of a copy whose logs are among `files`, and whose `jobs` are in a file."""

    def __init__(
        self,
        source: ExportSource,
        publication: Publication,
        files: RunFiles,
        jobs: str,
        *,
        is_finished: bool,
    ) -> None:
        self._source, self._publication, self._files, self._jobs = source, publication, files, jobs
        withheld = self._withheld()
        self.status: Final = replace(
            source.status, process=publication.status, withheld=withheld, is_finished=is_finished
        )

    def tasks(self) -> Iterator[Task]:
        return map(self._publication.task, self._source.tasks())

    def jobs(self) -> Iterator[SavedJob]:
        with gzip.open(self._jobs) as lines:
            yield from map(msgspec.json.Decoder(SavedJob).decode, lines)

    def frames(self, pid: int, directory: str = "") -> Iterator[tuple[int, bytes]]:
        return read_frames(self._files, log_name(pid, directory), ATTACHED_BYTES_MAX)

    def _withheld(self) -> Withheld:
        """Adds the digest of the whole list, which is all that a copy says about hidden values."""
        withheld, progress = self._publication.withheld, self._source.status.process.batch
        if earlier := self._source.status.withheld:
            withheld = replace(earlier, columns=withheld.columns, has_judge=withheld.has_judge)
        if withheld.list_sha256 or not (withheld.columns and progress):
            return withheld
        rows = (task.values | self._publication.values(task) for task in self._source.tasks())
        whole = describe_tasks(
            progress.columns, ([row[c] for c in progress.columns] for row in rows)
        )
        return replace(withheld, list_columns=progress.columns, list_sha256=str(whole["sha256"]))


def _published_job(publication: Publication, job: SavedJob, size_bytes: int) -> SavedJob:
    """Returns the record of a job whose published output has `size_bytes`."""
    process = publication.process(job.process)
    record, history, earlier = (
        publication.record(msgspec.json.decode(part))
        for part in (job.record, job.history, job.earlier)
    )
    for part in filter(None, (earlier, record)):
        if part.get("vm") and publication.withheld.has_judge:  # It may be that of the judge.
            part["vm"]["command"] = process.quoted
        # Readers take a shorter log to be incomplete, and the difference would be telling.
        part["stdout_bytes"] = min(part.get("stdout_bytes", 0), size_bytes)
        size_bytes -= part["stdout_bytes"]
    kept = job.kept and replace(job.kept, log="", call_log="", transcript="", log_bytes=0)
    return replace(
        job,
        process=process,
        record=_raw(record),
        history=_raw(history),
        earlier=_raw(earlier),
        bid_reasons=tuple(publication.record(list(job.bid_reasons))),
        kept=kept and publication.converted(kept, KeptAttempt),
    )


def _raw(record: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(record))


def _copy_logs(
    source: ExportSource, publication: Publication, job: SavedJob, logs: LogCopies
) -> int:
    """Returns the size of the job's published output."""
    process, pid = job.process, job.process.pid
    output = list(source.frames(pid))
    is_short = sum(len(data) for _, data in output) < job.logged_bytes()
    if is_short and all(stream != NOTE for stream, _ in output):
        output.append(_INCOMPLETE)
    was_stopped = (process.judging.command if process.judging else process).cause != "exited"
    output = published_output(
        publication, output, may_lack_mark=may_be_judged(process), was_stopped=was_stopped
    )
    logs.add(pid, "", output)
    calls = source.frames(pid, CALLS_STREAM)
    logs.add(pid, CALLS_STREAM, published_calls(publication, calls, process))
    transcript = source.frames(pid, TRANSCRIPTS_STREAM)
    logs.add(pid, TRANSCRIPTS_STREAM, published_transcript(publication, transcript))
    return sum(len(data) for stream, data in output if stream != NOTE)


def require_clean_copy(copy: SavedRun, publication: Publication) -> None:
    """Reads a copy as its recipient would. Its table and its plots follow from these parts.

    Raises:
        SecretFound: one of them has a secret.
    """
    masker, history = publication.masker, copy.files.read(HISTORY_FILE, RECORD_BYTES_MAX)
    masker.require_clean_record(msgspec.to_builtins(copy.status.process), "the batch's status")
    masker.require_clean_record(json.loads(history or b"{}"), HISTORY_FILE)
    for task in copy.tasks():
        masker.require_clean_record(msgspec.to_builtins(task), f"task {task.index}")
    for job in copy.jobs():
        pid = job.process.pid
        record = msgspec.json.decode(msgspec.json.encode(job))
        masker.require_clean_record(record, f"the record of process {pid}")
        require_clean_output(masker, copy.frames(pid), f"the output of process {pid}")
        for stream, content in copy.frames(pid, CALLS_STREAM):
            step = content.decode(errors="replace") if stream == NOTE else json.loads(content)
            masker.require_clean_record(step, f"the calls of process {pid}")
        _require_clean_transcript(copy, pid, masker)


def _require_clean_transcript(copy: SavedRun, pid: int, masker: Masker) -> None:
    chunks = (frame(*part) for part in copy.frames(pid, TRANSCRIPTS_STREAM))
    for item in read_transcript(chunks):
        masker.require_clean_record(msgspec.to_builtins(item), f"the transcript of process {pid}")
