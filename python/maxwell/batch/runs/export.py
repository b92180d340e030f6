"""Writes and signs a run's export: `saved`, `results.csv`, the plots and `score.cbor`.

Readers believe an export once its status exists, so that file is the last to appear and the first
to go. `maxwell.batch.audit.verify_score` checks the result.
"""

from __future__ import annotations

import errno
import shutil
import time
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.batch.audit.signed_files import (
    NODE_PATHS,
    ChangedFile,
    describe_file,
    files_below,
)
from maxwell.batch.runs.command_redaction import CommandRedaction
from maxwell.batch.runs.job_lines import write_jobs
from maxwell.batch.runs.results import RECORD_BYTES_MAX, NoResults
from maxwell.batch.runs.saved_outputs import with_outputs
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.signed_results import check_results
from maxwell.batch.runs.staged_files import StagedFiles
from maxwell.config.variants import varied_names
from maxwell.errors import BadReceipt
from maxwell.market.receipts.key import node_signer, run_signer
from maxwell.market.receipts.score_statement import (
    BatchTotals,
    ScoreStatement,
    SignedFile,
    sign_score,
)
from maxwell.records.api.state_dir import SCORE_MARK_FILE
from maxwell.records.export_files import (
    COMPARISON_PLOT_FILE,
    DETAILS_FILE,
    EXPORTED_PATHS,
    RESULTS_FILE,
    SCORE_FILE,
    SOLVED_PLOT_FILE,
    STAGING_DIR,
)
from maxwell.records.list_digest import describe_tasks
from maxwell.records.run_directory import (
    HISTORY_FILE,
    JOBS_FILE,
    NODE_DIR,
    SAVED_DIR,
    STATUS_FILE,
    TASKS_FILE,
)
from maxwell.records.run_files import RunFiles
from maxwell.util.durability import sync_path
from maxwell.version import __version__
from maxwell.views.output_text import CELL_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterator
    from pathlib import Path

    from maxwell.batch.runs.results import ExportSource, RunStatus
    from maxwell.market.receipts.cose import Signer
    from maxwell.records.api.models import BatchProgress, Process


def announce_score(state: Path) -> None:
    """Makes the next node in `state` sign its results, and that its run has a score.

    A node with a temporary key cannot sign a score, because the key ends with it.
    """
    _, warning = run_signer()
    if warning is None:
        (state / SCORE_MARK_FILE).touch()
    else:
        (state / SCORE_MARK_FILE).unlink(missing_ok=True)


def export_run(directory: Path) -> RunStatus | None:
    """Exports the results of a run's stopped node; returns None if it accepted no work.

    Raises:
        MaxwellError: the node's state is damaged or changed, or the key cannot be read.
        OSError: the files cannot be written.
    """
    withdraw_export(directory)
    try:
        run = SavedRun(directory)
    except NoResults:
        return None
    with run:
        is_signed = (directory / NODE_DIR / SCORE_MARK_FILE).exists()
        signer = node_signer() if is_signed else None
        lost_pids = _require_unchanged(run.files, signer) if signer else ()
        return write_export(run, directory, signer, lost_pids)


def _require_unchanged(files: RunFiles, signer: Signer) -> set[int]:
    """Returns `SignedResults.lost_pids`. Jobs may be able to write to the directory."""
    try:
        return check_results(files, signer.public_key, may_lack_logs=True).lost_pids
    except BadReceipt as error:
        raise BadReceipt(
            f"cannot sign the score in {files.path}: {error.message}",
            code=error.code,
            hint="keep jobs away from the directory with --confine, or with an --out elsewhere; "
            "`maxwell report` still reads its results",
        ) from error


def withdraw_export(directory: Path) -> None:
    """Removes a run's export, so that its results are read from its node's databases."""
    with _staging(directory):
        saved = directory / SAVED_DIR
        if saved.is_symlink() or saved.is_file():  # A job may have left it.
            saved.unlink()
        for name in reversed(EXPORTED_PATHS):
            (directory / name).unlink(missing_ok=True)
        with suppress(OSError):  # The user's own files stay.
            saved.rmdir()


def write_export(
    source: ExportSource, directory: Path, signer: Signer | None, lost_pids: Collection[int] = ()
) -> RunStatus:
    """Exports results to a directory that has no export, reading a few tasks at a time.

    The score also signs the directory's history, logs and records, which must be in place.

    Raises:
        ConfigError: MX1002 if the source is damaged.
        OSError: the files cannot be written.
    """
    process = source.status.process
    with RunFiles(directory) as files, _staging(directory) as folder:
        redaction = CommandRedaction(process.name, files.read(HISTORY_FILE, RECORD_BYTES_MAX))
        staged = StagedFiles(folder)
        with staged.open(JOBS_FILE) as jobs, staged.open(DETAILS_FILE) as details:
            write_jobs(map(redaction.job, source.jobs()), jobs, details)
        totals = None
        if process.batch:
            totals = _write_batch(source, process.batch, staged)
        else:
            staged.write(TASKS_FILE, b"")
        status = replace(
            source.status,
            process=redaction.process(process),
            saved_at=datetime.now(UTC).isoformat(timespec="seconds"),
            version=__version__,
            sizes={name: staged.files[name].size for name in (TASKS_FILE, JOBS_FILE, DETAILS_FILE)},
        )
        if lost_pids:
            attempts = (task.result.deciding_attempt for task in source.tasks())
            scored = (one for one in attempts if one and one.verdict != "interrupted")
            count = sum(one.latest_pid in lost_pids for one in scored)
            status = replace(status, lost_outputs=count)
        staged.write(STATUS_FILE, msgspec.json.encode(status) + b"\n")
        if signer is not None:
            signed = [*staged.files.values(), *_placed_files(files)]
            statement = ScoreStatement(
                public_key=signer.public_key,
                name=process.name,
                signed_unix_ns=time.time_ns(),
                maxwell=__version__,
                totals=totals,
                files=sorted(signed, key=lambda file: file.path),
            )
            staged.write(SCORE_FILE, sign_score(statement, signer))
        (directory / SAVED_DIR).mkdir(exist_ok=True)
        for name in filter(staged.files.__contains__, EXPORTED_PATHS):
            staged.path(name).replace(directory / name)
        sync_path(directory / SAVED_DIR)
        sync_path(directory)
    return status


@contextmanager
def _staging(directory: Path) -> Generator[Path]:
    """Yields an empty directory, whose existence tells an audit that the export is incomplete."""
    folder = directory / STAGING_DIR
    if folder.is_symlink() or folder.is_file():
        folder.unlink()
    folder.mkdir(exist_ok=True)
    with ExitStack() as stack:
        stack.callback(_empty, folder)
        _empty(folder)
        yield folder
    shutil.rmtree(folder)


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        path.unlink()


def _write_batch(source: ExportSource, progress: BatchProgress, staged: StagedFiles) -> BatchTotals:
    """Writes the tasks, their table and the plots."""
    from maxwell.batch.comparison.groups import ComparisonBuilder
    from maxwell.batch.views.solved_plot import solved_svg
    from maxwell.batch.views.task_table import TaskTable

    status, table = source.status, TaskTable.of(progress)
    variants = ComparisonBuilder(status.process, ()) if progress.vary else None
    encode = msgspec.json.Encoder().encode

    def written_rows() -> Iterator[list[str]]:
        tasks = with_outputs(source, has_judge=progress.has_judge, length_max=CELL_LENGTH_MAX)
        with staged.open(TASKS_FILE) as lines, staged.open(RESULTS_FILE) as csv:
            csv.write(table.csv_header())
            for task in tasks:
                lines.write(encode(replace(task, outputs=None)) + b"\n")
                csv.write(table.csv_rows([task]))
                if variants is not None:
                    variants.add(task)
                yield [task.values[column] for column in progress.columns]

    task_list = describe_tasks(progress.columns, written_rows())
    whole_sha256 = status.withheld and status.withheld.list_sha256
    staged.write(SOLVED_PLOT_FILE, solved_svg(progress))
    if variants is not None:
        from maxwell.batch.comparison.plot import comparison_svg
        from maxwell.views.price_plot import default_plot_settings

        comparison = variants.comparison(has_energy_meter=status.has_energy_meter)
        with default_plot_settings():
            staged.write(COMPARISON_PLOT_FILE, comparison_svg(comparison))
    return batch_totals(status.process, whole_sha256 or str(task_list["sha256"]))


def batch_totals(status: Process, list_sha256: str) -> BatchTotals:
    """Returns what a score signs of a batch's status."""
    progress = status.batch
    assert progress, "BUG: a single job has no totals"
    return BatchTotals(
        tasks=progress.count,
        tasks_digest=bytes.fromhex(list_sha256),
        varied=tuple(varied_names(progress.vary)),
        solved=progress.score_counts["solved"],
        unsolved=progress.score_counts["unsolved"],
        billed_microusd=sum(model.cost_microusd for model in status.models),
    )


def _placed_files(files: RunFiles) -> Iterator[SignedFile]:
    try:
        for path in files_below(files.path, [HISTORY_FILE, *NODE_PATHS]):
            yield describe_file(files, path)
    except ChangedFile as error:
        raise OSError(errno.EINVAL, error.message) from error
