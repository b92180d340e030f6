"""Runs, saves and reopens the private node of `maxwell run --tasks` and `--sandboxes`.

A running node's state has keys and a socket, which a sandboxed job must not find in its working
directory. It therefore lives beside the user's default node, where it also survives a reboot, and
moves to the run directory once the batch has ended and the node has erased the keys.

If the command dies, the node kills the batch, bills the replies in flight and stops. The next
command that opens the run waits for that, and saves the state. If the node dies, that command waits
in the same way for the gateway to read those replies.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shlex
import shutil
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api import state_dir
from maxwell.audit.signed_files import SCORE_FILE
from maxwell.client.saved_state import restore_state, save_state
from maxwell.client.sync import SyncNode
from maxwell.client.temporary_node import LocalNode, sandbox_options
from maxwell.errors import ConfigError, NodeError
from maxwell.records.batch_run import read_batch_run
from maxwell.records.run_directory import HISTORY_FILE, TYPES_FILE
from maxwell.runs.functions.store import release_functions
from maxwell.runs.history import RecordingNode
from maxwell.runs.node_state import RunNodeState
from maxwell.runs.observer import RunObserver
from maxwell.runs.result_writer import write_results
from maxwell.runs.sandboxes import SANDBOXES_FILE, read_sandboxes, warn_of_kept_disks
from maxwell.runs.signing import announce_score, signed_score
from maxwell.units import parse_bytes

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.api.models import Process
    from maxwell.records.batch_run import BatchRunFile
    from maxwell.records.run_directory import RunDirectory
    from maxwell.runs.sandboxes import RunSandboxes

_NODE_OPTIONS: Final = ("--cancel-batches", "--keep-days=36500", "--keep=1024GiB")
_POLL_INTERVAL_S: Final = 0.05
_PLOT_IMPORT_DELAY_S: Final = 1.0
"""Leaves the cores to the node and the first tasks, and a refused submission without delay."""


class BatchRun:
    """The run directory of a batch, or of one job with sandboxes. Pass `file` for a new run."""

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
        self._has_announced_wait = False
        self._job_names: set[str] = set()
        """The node's jobs, if it serves sandboxes."""
        self._digests: dict[str, str] = {}
        """The SHA-256 of each result file that this process has written, by its relative path."""
        self.name: Final = self._file.name

    def is_running(self) -> bool:
        """Returns whether another command runs the batch. Awaits and saves an interrupted run."""
        while self._file.node_id:
            if self._try_lock():
                self._recover()
                self._dir.release()
            elif self._state.is_attended and self._state.pid:
                return True
            else:
                self._require_state()  # Another user's command may hold the lock for days.
                self._wait_for_other_command()
        return False

    def connect(self) -> SyncNode:
        """Returns a client of the node of a run that `is_running`."""
        self._observer.opened(self._dir.path, self._state.path)
        return SyncNode(self._state.address)

    @contextmanager
    def running(
        self,
        sandboxes: RunSandboxes | None = None,
        *,
        image_cache_max: str | None = None,
    ) -> Generator[RecordingNode]:
        """Yields a node on which to submit and await the batch, and then saves the run.

        A run keeps its `sandboxes` and `image_cache_max` if they are omitted later.
        """
        while not (self._try_lock() or self._state.is_attended):
            self._wait_for_other_command()
        self._dir.lock()  # Fails if another command runs the batch.
        if not self._is_new:
            self._recover()
            self._require_batch()
        if image_cache_max is None:
            image_cache_max = self._file.image_cache_max
        if image_cache_max is not None:
            parse_bytes(image_cache_max, what="--image-cache-max")
        self._file = replace(
            self._file, node_id=secrets.token_hex(6), image_cache_max=image_cache_max
        )
        state = self._state
        state.path.mkdir(mode=0o700, parents=True)
        if not self._is_new:
            self._restore(state.path)
        if sandboxes is not None:
            self._write(state.path / SANDBOXES_FILE, msgspec.json.encode(sandboxes))
        state.attend()
        self._observer.attending(state.leave)
        self._write_file()
        self._observer.opened(self._dir.path, state.path)
        try:
            with self._serving(state) as node:
                yield node
        finally:
            state.leave()
            self._dir.release()
        self._observer.saved(f"results are in {self._dir.path}; see {self._why}")

    @contextmanager
    def _serving(self, state: RunNodeState) -> Generator[RecordingNode]:
        """Runs the node. Afterwards, saves the run unless its batch is still active."""
        private = self._node()
        may_be_active = False
        is_exported = False
        try:
            with private, RecordingNode(state, self._write_history) as node:
                may_be_active = True
                try:
                    with nullcontext() if self._file.is_single else _importing_plots():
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
                        if not may_be_active:
                            is_exported = self._export(node)
                    except NodeError:  # The node has crashed.
                        may_be_active = False
                    finally:
                        if may_be_active:
                            private.detach()
        finally:
            if may_be_active:
                self._announce_detachment()
            elif is_exported:
                self._save(has_results=True)
            else:
                self._settle(awaits_replies=False)

    @property
    def _state(self) -> RunNodeState:
        return RunNodeState(self._file.node_id)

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

    def _node(self) -> LocalNode:
        flags = [f"{flag}={value}" for flag, value in self._file.node_flags.items()]
        if self._file.image_cache_max is not None:
            flags.append(f"--image-cache-max={self._file.image_cache_max}")
        if (sandboxes := read_sandboxes(self._state.path)) is not None:
            flags += sandbox_options(sandboxes.hosts)
        announce_score(self._state.path)
        return LocalNode([*_NODE_OPTIONS, *flags], state=self._state.path)

    def _restore(self, state: Path) -> None:
        restore_state(self._dir.node, state)

    def _try_lock(self) -> bool:
        """Returns False if another process holds the run."""
        try:
            self._dir.lock()
        except ConfigError:
            return False
        return True

    def _wait_for_other_command(self) -> None:
        """Waits briefly for the process that is starting, stopping or saving the run's node."""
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

    def _announce_detachment(self) -> None:
        self._observer.note(
            "the run's node bills any replies in flight and stops in the background; "
            f"{self._why} waits for it, and saves the results"
        )

    def _require_state(self) -> None:
        """Raises `ConfigError` if the run is unsaved, and this user does not have its state."""
        if self._state.path.is_dir() or read_batch_run(self._dir.batch) != self._file:
            return
        raise ConfigError(
            f"the run in {self._dir.path} was not saved, and {self._state.path} does not exist",
            code="MX1002",
            hint="open it once on the machine, and as the user, that ran it",
        )

    def _recover(self) -> None:
        self._file = read_batch_run(self._dir.batch)
        if not self._file.node_id:
            return
        self._require_state()
        self._settle(awaits_replies=True)
        if self._is_new:
            raise ConfigError(
                f"the run in {self._dir.path} was interrupted before its batch started",
                code="MX1002",
                hint="repeat the `maxwell run` command; the directory is free again",
            )

    def _settle(self, *, awaits_replies: bool) -> None:
        """Saves an abandoned node. If it crashed, a boot bills its jobs and cancels the rest.

        Unless it `awaits_replies`, it leaves the saving to a later command if any are in flight.
        """
        self._wait_for_node()
        has_jobs = has_results = False
        if (self._state.path / state_dir.DATABASE_FILE).exists():
            with self._node() as node:
                if awaits_replies or not self._state.reading_workers:
                    self._wait_for_late_usage()
                has_results = self._export(node)
                has_jobs = has_results or bool(node.processes(ended=True))
            if self._state.has_late_usage and not awaits_replies:
                self._announce_detachment()
                return
        self._is_new = not (has_jobs or self._dir.node.exists())
        self._save(has_results=has_results)

    def _status(self, node: SyncNode) -> Process | None:
        """Returns None if the node has not accepted the batch."""
        try:
            return node.process(self.name).info()
        except NodeError as error:
            if error.code != "MX2002":
                raise
            return None

    def _is_active(self, node: SyncNode) -> bool:
        status = self._status(node)
        return status is not None and status.outcome is None

    def _export(self, node: SyncNode) -> bool:
        """Writes the results; returns False if the node has no such batch."""
        if self._status(node) is None:
            return False
        self._is_new, batch = False, node.process(self.name)
        progress = batch.wait().batch
        if read_sandboxes(self._state.path) is not None:
            self._job_names = {job.name for job in node.processes(ended=True)}
        if not progress:
            return True
        from maxwell.client.requests import tasks_path
        from maxwell.observe.comparison_plot import comparison_svg
        from maxwell.observe.plot_settings import default_plot_settings
        from maxwell.observe.solved_plot import solved_svg

        table = b"".join(node.chunks(f"{tasks_path(self.name)}?csv=1"))
        self._write_result(self._dir.results, table)
        with default_plot_settings():
            self._write_result(self._dir.solved_plot, solved_svg(progress))
            if progress.vary:
                self._write_result(self._dir.comparison_plot, comparison_svg(batch.compare()))
        return True

    def _save(self, *, has_results: bool) -> None:
        """Moves the stopped node's state to the run directory. Safe to interrupt and repeat."""
        self._wait_for_node()
        if self._job_names:
            warn_of_kept_disks(self._job_names, self._observer.warning)
        state = self._state.path
        with self._writing():
            if self._is_new:  # The batch was never accepted.
                self._dir.history.unlink(missing_ok=True)
                (self._dir.path / TYPES_FILE).unlink(missing_ok=True)
                self._dir.batch.unlink()
                self._dir.remove_unused()
            else:
                if (state / HISTORY_FILE).exists():  # A job may have altered the copy.
                    self._write_result(self._dir.history, (state / HISTORY_FILE).read_bytes())
                save_state(state, self._dir.node)
                if has_results:
                    self._digests |= write_results(state, self.name, self._dir.path)
                if (score := signed_score(state, self._dir.path, self._digests)) is not None:
                    self._write(self._dir.path / SCORE_FILE, score)
                else:  # That of an earlier save no longer holds.
                    (self._dir.path / SCORE_FILE).unlink(missing_ok=True)
                self._file = replace(self._file, node_id="")
                self._write_file()
        release_functions(state)
        shutil.rmtree(state, ignore_errors=True)

    def _write_result(self, path: Path, data: bytes) -> None:
        """Writes a file that the signed score covers."""
        self._write(path, data)
        self._digests[path.name] = hashlib.sha256(data).hexdigest()

    def _write_history(self, data: bytes) -> None:
        self._write(self._state.path / HISTORY_FILE, data)
        self._write(self._dir.history, data)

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
            self._dir.path.mkdir(parents=True, exist_ok=True)  # A job may have run `git clean`.
            yield
        except OSError as error:
            raise ConfigError(
                f"failed to save the run in {self._dir.path}: {error.strerror or error}",
                hint=f"its state is kept in {self._state.path}; remove the cause, and run "
                f"{self._why}",
            ) from error


@contextmanager
def _importing_plots() -> Generator[None]:
    """Imports Matplotlib while the batch runs. Afterwards, that would double the time to stop."""
    timer = threading.Timer(_PLOT_IMPORT_DELAY_S, _import_plots)
    timer.daemon = True
    with suppress(RuntimeError):  # At the process limit, the export imports it.
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
    if timer.is_alive():
        timer.join()


def _import_plots() -> None:
    with suppress(Exception):  # The export reports a failure.
        import maxwell.observe.comparison_plot as _  # noqa: F401
