"""Runs the private node of `maxwell run --tasks` and `--sandboxes`, and exports its results.

The node's state directory is `node/` in the run directory, so that directory is whole at every
moment. If the command dies, the node kills the batch, bills the replies in flight and stops. If the
node dies, the run's next node does that. Readers start no node, and only wait for one that stops.

The run's file has a `node_id` from the start of a node until its results are exported. A node is
*attended* while the command that started it still runs the batch; otherwise it is about to stop.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import threading
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec
from msgspec.structs import replace

from maxwell.batch.functions.store import release_functions
from maxwell.batch.replay.baseline import replay_digest
from maxwell.batch.runs.export import announce_score, export_run, withdraw_export
from maxwell.batch.runs.history import RecordingNode
from maxwell.batch.runs.node_files import prepare_node_files
from maxwell.batch.runs.node_state import RunNodeState
from maxwell.batch.runs.observer import RunObserver
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.sandboxes import warn_of_kept_disks
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.signed_results import has_signed_results, require_signed_results
from maxwell.batch.runs.signed_settings import (
    SETTINGS_FILE,
    RunSettings,
    changed_run,
    checked_settings,
    file_digests,
    sign_settings,
)
from maxwell.client.sync import SyncNode
from maxwell.client.temporary_node import LocalNode, sandbox_options
from maxwell.errors import BadReceipt, ConfigError, NodeError
from maxwell.records.api import state_dir
from maxwell.records.batch_run import read_batch_run
from maxwell.records.private_terms import PRIVATE_TERMS_FILE
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, NODE_DIR, TYPES_FILE
from maxwell.records.run_files import RunFiles
from maxwell.records.run_marks import IGNORE_FILE, hide_from_git
from maxwell.units import parse_bytes
from maxwell.util.user_file_io import is_same_file

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.batch.replay.preparation import Replay
    from maxwell.batch.runs.sandboxes import RunSandboxes
    from maxwell.records.api.models import Process
    from maxwell.records.batch_run import BatchRunFile
    from maxwell.records.run_directory import RunDirectory

_NODE_OPTIONS: Final = ("--cancel-batches", "--keep-days=36500", "--keep=1024GiB")
_SMALL_FILES: Final = (
    *(BATCH_FILE, HISTORY_FILE, TYPES_FILE, IGNORE_FILE, SETTINGS_FILE),
    *(f"{NODE_DIR}/{name}" for name in (state_dir.CORE_POWER_FILE, PRIVATE_TERMS_FILE)),
)
_KEEP_JOBS_AWAY: Final = "keep jobs away from the directory with --confine, or an --out elsewhere"
_POLL_INTERVAL_S: Final = 0.05
_PLOT_IMPORT_DELAY_S: Final = 1.0
"""Leaves the cores to the node and the first tasks, and a refused submission without delay."""


class BatchRun:
    """The run directory of a batch, or of one job with sandboxes. Pass `file` for a new run.

    `running` calls `_lock`, `_reopen` unless the run is new, `_begin` and `_serving`, and then
    `_recover` if the last node's results were never exported. On leaving, `_serving` calls
    `_settle` if its node has crashed, and `_save` unless the batch or a reply is still under way.
    """

    def __init__(
        self,
        run_dir: RunDirectory,
        file: BatchRunFile | None = None,
        *,
        observer: RunObserver | None = None,
    ) -> None:
        self._observer = observer or RunObserver()
        self._dir = run_dir
        self._real_path = run_dir.path.resolve()
        self._is_new = file is not None
        self._file = file or read_batch_run(run_dir.batch)
        self._settings = RunSettings(self._file)
        self._has_announced_wait = False
        self._is_converting = False
        """Whether the run is from a release up to 0.6.0, and no node has signed its results yet."""
        self._has_work = False
        """Whether a node has been seen to have the batch."""
        self._job_names: set[str] = set()
        """The node's jobs, if it serves sandboxes."""
        self._small_files: dict[str, bytes | None] = {}
        """The contents of `_SMALL_FILES`, to write again if the directory is deleted."""
        self.name: Final = self._file.name

    def is_running(self) -> bool:
        """Returns whether another command runs the batch, once a stopping node has stopped.

        It changes nothing, and needs no key.
        """
        while self._file.node_id and (state := self._state).has_runtime:  # Its socket's directory.
            is_serving = state.pid is not None and state.is_in_use
            if is_serving and state.is_attended:
                return True
            if not is_serving and self._try_lock():  # Nobody is starting a node or exporting.
                self._dir.release()
                break
            self._wait_for_other_command()
        return False

    def connect(self) -> SyncNode:
        """Returns a client of the node of a run that `is_running`."""
        self._observer.opened(self._dir.path, self._state.runtime)
        return SyncNode(self._state.address)

    @contextmanager
    def running(
        self,
        sandboxes: RunSandboxes | None = None,
        *,
        image_cache_max: str | None = None,
        replay: Replay | None = None,
    ) -> Generator[RecordingNode]:
        """Yields a node on which to submit and await the batch, and then exports the results.

        A run keeps its `sandboxes` and `replay`, and an `image_cache_max` that is omitted later.

        Raises:
            ConfigError: MX1002 if the run is not as this user's key signed it. It is unchanged.
        """
        if image_cache_max is not None:
            parse_bytes(image_cache_max, what="--image-cache-max")
        self._lock()
        try:
            if self._is_new:
                self._settings = replace(self._settings, sandboxes=sandboxes)
            else:
                self._reopen()
            was_interrupted = bool(self._file.node_id)  # The last node's results have no export.
            state = self._begin(image_cache_max or self._settings.batch.image_cache_max)
            try:
                if replay is not None:
                    self._copy_replies(replay)
                with self._serving(state) as node:
                    if was_interrupted:
                        self._recover(node)
                    yield node
            finally:
                state.leave()
        finally:
            self._dir.release()
        if self._settings.replay_sha256 and self._has_work and not self._file.node_id:
            self._show_replay_outcome()
        self._observer.saved(f"results are in {self._dir.path}; see {self._why}")

    def _lock(self) -> None:
        """Waits for a command that is ending, but fails if another one runs the batch."""
        while not self._try_lock():
            # Without a runtime directory here, its node may be that of another user or machine.
            is_elsewhere = bool(self._file.node_id) and not self._state.has_runtime
            self._wait_for_other_command()
            if self._state.is_attended or (is_elsewhere and self._state.is_in_use):
                self._dir.lock()  # It raises the error, unless the run has just become free.

    def _reopen(self) -> None:
        """Verifies an earlier run, and prepares it for another node."""
        self._file = read_batch_run(self._dir.batch)
        if not self._file.node_id:
            self._require_batch()
        self._wait_for_node()
        with self._writing():
            self._settings = self._trusted_settings()
            prepare_node_files(self._dir.path, self._settings)
        self._state.remove_runtime()

    def _trusted_settings(self) -> RunSettings:
        """Returns verified settings, and sets `_is_converting` if the run's results are unsigned.

        A run without signed settings is from an earlier release, and is *converted*: its settings
        get a digest of its state, `converted_state`, which vouches for it until a node signs it.
        If the run's batch never started, this empties the directory, and raises `ConfigError`.
        """
        from maxwell.batch.runs.old_runs import converted_settings, state_digest, unsaved_state

        path = self._dir.path
        has_database = (self._dir.node / state_dir.DATABASE_FILE).exists()
        if not (has_database or unsaved_state(self._dir, self._file)):
            if self._file.node_id and self._dir.node.is_dir() and not self._dir.history.exists():
                self._remove_unstarted()
                raise self._never_started()
            raise ConfigError(
                f"{self._dir.node} has no database, so it cannot continue; a shared copy can only "
                "be read",
                code="MX1002",
                hint="pass the directory of the original run, on the machine that has it",
            )
        if not os.path.lexists(path / SETTINGS_FILE):  # An earlier release made the run.
            self._is_converting = True
            return converted_settings(self._dir, self._file, _NODE_OPTIONS)
        settings = checked_settings(path, self._file)
        with RunFiles(path) as files:
            is_signed = has_signed_results(files)
            if is_signed or (settings.history and not settings.converted_state):
                _require_own_results(files)
                return settings
        if not settings.converted_state:  # No node has signed anything, so nothing has run.
            self._remove_unstarted()
            raise self._never_started()
        self._is_converting = True  # Its conversion was interrupted.
        if state_digest(self._dir.node) != settings.converted_state:
            raise changed_run(path, NODE_DIR)
        return settings

    def _begin(self, image_cache_max: str | None) -> RunNodeState:
        """Marks the run as active, and gives its next node a runtime directory."""
        self._file = replace(
            self._file, node_id=secrets.token_hex(6), image_cache_max=image_cache_max
        )
        state = self._state
        state.attend()
        self._observer.attending(state.leave)
        self._write_file()
        with self._writing():
            state.path.mkdir(mode=0o700, exist_ok=True)
            for directory in (self._dir.path, state.path):  # Results hold keys and raw output.
                hide_from_git(directory)
            self._store_settings(self._settings.history)
            if not self._is_converting:  # Otherwise, only the export signs its results so far.
                withdraw_export(self._dir.path)
        self._observer.opened(self._dir.path, state.runtime)
        return state

    def _copy_replies(self, replay: Replay) -> None:
        """Gives a new run its replies, or else frees its directory."""
        try:
            with self._writing():
                replay.copy_to(self._dir.path)
                digest = replay_digest(self._dir.path)
        except BaseException:
            self._remove_unstarted()
            self._state.remove_runtime()
            raise
        self._settings = replace(self._settings, replay_sha256=digest)

    def _show_replay_outcome(self) -> None:
        from maxwell.batch.replay.outcome import replay_outcome

        with SavedRun(self._dir.path) as run:
            if (outcome := replay_outcome(run)) is not None:
                self._observer.saved(str(outcome))

    def _recover(self, node: SyncNode) -> None:
        """Waits until a new node has ended the work that the last one left."""
        self._wait_for_late_usage()
        if self._status(node) is None:
            raise self._never_started()
        node.process(self.name).wait()
        self._require_batch()

    @contextmanager
    def _serving(self, state: RunNodeState) -> Generator[RecordingNode]:
        """Runs the node, and afterwards exports the results.

        If the batch is still active, the node instead stops in the background. One that has crashed
        is first booted again, to bill its jobs. If the database was replaced, this raises an error.
        """
        private = self._node()
        may_be_active = False  # Whether the batch may still be running when the caller leaves.
        has_crashed = False
        database, opened = state.path / state_dir.DATABASE_FILE, None
        try:
            with (
                private,
                RecordingNode(state, self._settings.history, self._store_settings) as node,
            ):
                opened = database.stat()  # Shows afterwards whether the file has been replaced.
                if self._is_converting:
                    with self._writing():
                        withdraw_export(self._dir.path)
                    self._is_converting = False
                may_be_active = True
                try:
                    with _importing_plots(node):
                        yield node
                except NodeError as error:
                    if error.code != "MX2001":
                        raise
                    raise NodeError(
                        f"the private node of {self._dir.path} has stopped unexpectedly",
                        code="MX2001",
                        hint=f"{self._why} shows the results so far, and how to continue",
                    ) from error
                finally:
                    state.leave()
                    try:
                        may_be_active = self._is_active(node)
                        self._note_jobs(node)
                    except NodeError:
                        may_be_active, has_crashed = False, True
                    finally:
                        if may_be_active and is_same_file(database, opened):
                            private.detach()
        finally:
            if opened is not None and not is_same_file(database, opened):
                self._fail_as_deleted()
            if may_be_active:
                self._observer.note(
                    "the run's node bills any replies in flight and stops in the background; "
                    f"{self._why} waits for it, and shows the results"
                )
            elif not self._is_converting and (not has_crashed or self._settle()):
                self._save()

    @property
    def _state(self) -> RunNodeState:
        return RunNodeState(self._real_path, self._file.node_id)

    @property
    def _why(self) -> str:
        return f"`maxwell why {shlex.quote(self.name)}`"

    def _require_batch(self) -> None:
        if self._file.is_single:
            raise ConfigError(
                f"the run in {self._dir.path} is a single job, and only a batch can continue",
                code="MX1009",
                hint="repeat the `maxwell run` command; with --tasks, it can be resumed",
            )

    def _never_started(self) -> ConfigError:
        return ConfigError(
            f"the run in {self._dir.path} was interrupted before its batch started",
            code="MX1002",
            hint="repeat the `maxwell run` command; the directory is free again",
        )

    def _node(self) -> LocalNode:
        flags = [f"{flag}={value}" for flag, value in self._file.node_flags.items()]
        if self._file.image_cache_max is not None:
            flags.append(f"--image-cache-max={self._file.image_cache_max}")
        if (sandboxes := self._settings.sandboxes) is not None:
            flags += sandbox_options(sandboxes.hosts)
        state = self._state
        with self._writing():
            announce_score(state.path)
        return LocalNode([*_NODE_OPTIONS, *flags], state=state.utf8_path(), runtime=state.runtime)

    def _try_lock(self) -> bool:
        """Returns False if another process holds the run."""
        try:
            self._dir.lock()
        except ConfigError:
            return False
        return True

    def _wait_for_other_command(self) -> None:
        """Waits briefly for the process that is starting or stopping the run's node."""
        if not self._state.is_attended:
            self._announce_wait()
        time.sleep(_POLL_INTERVAL_S)
        self._file = read_batch_run(self._dir.batch)

    def _wait_for_node(self) -> None:
        while self._state.is_in_use:
            self._announce_wait()
            time.sleep(_POLL_INTERVAL_S)

    def _wait_for_late_usage(self) -> None:
        """Waits until the running node has billed the replies that a crash had interrupted."""
        if pids := sorted(self._state.reading_workers):
            self._observer.note(
                f"waiting for the last model replies of {self._dir.path}, to bill the "
                f"true cost; `kill {' '.join(map(str, pids))}` bills the worst case instead"
            )
        while self._state.has_late_usage and self._state.is_in_use:
            time.sleep(_POLL_INTERVAL_S)

    def _announce_wait(self) -> None:
        if self._has_announced_wait or (pid := self._state.pid) is None:
            return
        self._has_announced_wait = True
        self._observer.note(
            f"waiting for the node of {self._dir.path} to bill its last model replies and "
            f"stop; `kill -INT {pid}` makes it bill the worst case instead"
        )

    def _settle(self) -> bool:
        """Boots a crashed node, which bills its jobs. Returns False if replies are in flight."""
        self._wait_for_node()
        with self._node() as node:
            if not self._state.reading_workers:
                self._wait_for_late_usage()
            if self._status(node) is not None:
                node.process(self.name).wait()
            self._note_jobs(node)
        if self._state.has_late_usage:
            self._observer.note(
                "model replies are still in flight, and count with their whole reservation until "
                f"`maxwell resume {shlex.quote(self.name)}` bills them"
            )
        return not self._state.has_late_usage

    def _status(self, node: SyncNode) -> Process | None:
        """Returns None if the node has not accepted the batch."""
        try:
            status = node.process(self.name).info()
        except NodeError as error:
            if error.code != "MX2002":
                raise
            return None
        self._has_work = True
        return status

    def _is_active(self, node: SyncNode) -> bool:
        status = self._status(node)
        return status is not None and status.outcome is None

    def _note_jobs(self, node: SyncNode) -> None:
        if self._settings.sandboxes is not None:
            self._job_names = {job.name for job in node.processes(ended=True)}

    def _save(self) -> None:
        """Exports the results of the stopped node. Safe to interrupt and repeat."""
        self._wait_for_node()
        if self._job_names:
            warn_of_kept_disks(self._job_names, self._observer.warning)
        state = self._state
        release_functions(state.path)
        with self._writing():
            (state.path / state_dir.RESERVE_FILE).unlink(missing_ok=True)
            self._write_history()
            is_refused = self._is_new and not self._has_work
            has_database = (state.path / state_dir.DATABASE_FILE).exists()
            status = export_run(self._dir.path) if has_database and not is_refused else None
            if status is not None:
                self._file = replace(self._file, node_id="")
                self._write_file()
            elif self._has_work:
                self._fail_as_deleted()
            else:
                self._remove_unstarted()
        state.remove_runtime()
        if status is not None and status.lost_outputs:
            raise ConfigError(
                f"{self._dir.path} has lost the output of {status.lost_outputs:,} of its tasks; "
                "their verdicts and costs are saved",
                code="MX1002",
                hint=f"restore {self._dir.node} from a copy, or start a new run",
            )

    def _fail_as_deleted(self) -> NoReturn:
        """Reports a deleted run, and restores `_SMALL_FILES` if its node rewrote the database."""
        self._state.remove_runtime()
        problem = f"{self._dir.node} was deleted or moved while the run was active"
        if not (self._dir.node / state_dir.DATABASE_FILE).exists():
            raise ConfigError(f"{problem}, with its results", code="MX1002", hint=_KEEP_JOBS_AWAY)
        for name, data in self._small_files.items():
            if data is not None and not os.path.lexists(self._dir.path / name):
                self._write(self._dir.path / name, data)
        raise ConfigError(
            f"{problem}, so it has stopped; the verdicts and costs are kept, but no output",
            code="MX1002",
            hint=f"{_KEEP_JOBS_AWAY}; {self._why} shows the results so far",
        )

    def _remove_unstarted(self) -> None:
        """Frees the directory of a run whose batch was never accepted."""
        shutil.rmtree(self._dir.node, ignore_errors=True)
        for name in (HISTORY_FILE, TYPES_FILE, IGNORE_FILE, BATCH_FILE):
            (self._dir.path / name).unlink(missing_ok=True)
        self._dir.remove_unused()

    def _store_settings(self, history: str) -> None:
        """Signs the run's settings as they are before a submission."""
        digests = file_digests(self._dir.node)
        self._settings = replace(self._settings, batch=self._file, history=history, files=digests)
        self._write(self._dir.path / SETTINGS_FILE, sign_settings(self._settings))
        self._write_history()
        with RunFiles(self._dir.path) as files:
            self._small_files = {name: files.read(name, RECORD_BYTES_MAX) for name in _SMALL_FILES}

    def _write_history(self) -> None:
        if self._settings.history:
            self._write(self._dir.history, self._settings.history.encode())

    def _write_file(self) -> None:
        self._write(self._dir.batch, msgspec.json.encode(self._file) + b"\n")

    def _write(self, path: Path, data: bytes) -> None:
        """Replaces a file atomically, without following a link that a job may have left."""
        with self._writing():
            partial = path.with_name(f".{secrets.token_hex(8)}")
            with partial.open("xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)

    @contextmanager
    def _writing(self) -> Generator[None]:
        try:
            if self._dir.path.resolve() != self._real_path:
                raise OSError("a symbolic link has replaced it")
            yield
        except OSError as error:
            raise ConfigError(
                f"failed to save the run in {self._dir.path}: {error.strerror or error}",
                hint=f"its results are in {self._dir.node}; remove the cause, and run "
                f"`maxwell resume {shlex.quote(self.name)}`",
            ) from error


def _require_own_results(files: RunFiles) -> None:
    try:
        require_signed_results(files)
    except BadReceipt as error:
        raise ConfigError(
            f"cannot continue the run in {files.path}: {error.message}",
            code="MX1002",
            hint="restore the directory from a copy, or start a new run; if only a log or "
            "node/exited.db is damaged, delete it to continue without it",
        ) from error


@contextmanager
def _importing_plots(node: RecordingNode) -> Generator[None]:
    """Imports Matplotlib while variants run. Afterwards, that would double the time to stop."""
    timer = threading.Timer(_PLOT_IMPORT_DELAY_S, _import_plots, [node])
    timer.daemon = True
    with suppress(RuntimeError):  # At the process limit, the export imports it.
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
    if timer.is_alive():
        timer.join()


def _import_plots(node: RecordingNode) -> None:
    with suppress(Exception):  # The export reports a failure.
        if node.has_variants:
            import maxwell.batch.comparison.plot as _  # noqa: F401
