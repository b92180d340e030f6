"""Runs, saves and reopens the private node of `maxwell run --tasks`.

A running node's state has keys and a socket, which a sandboxed job must not find in its working
directory. It therefore lives beside the user's default node, where it also survives a reboot, and
moves to the run directory once the batch has ended and the node has erased the keys.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api import state_dir
from maxwell.api.node_address import Address
from maxwell.cli.ui.advised_commands import select_node
from maxwell.cli.ui.console import print_note
from maxwell.client.saved_state import restore_state, save_state
from maxwell.client.sync import SyncNode
from maxwell.client.temporary_node import LocalNode
from maxwell.errors import ConfigError, NodeError
from maxwell.records.batch_run import read_batch_run

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.api.models import Process
    from maxwell.cli.options.output_flags import Settings
    from maxwell.records.batch_run import BatchRunFile
    from maxwell.records.run_directory import RunDirectory

_NODE_OPTIONS: Final = ("--cancel-batches", "--keep-days=36500", "--keep=1024GiB")
_POLL_INTERVAL_S: Final = 0.05


class BatchRun:
    """The run directory of a batch. Pass `file` for a new run."""

    def __init__(self, run_dir: RunDirectory, file: BatchRunFile | None = None) -> None:
        self._dir = run_dir
        self._real_path = run_dir.path.resolve()
        self._is_new = file is not None
        self._file = file or read_batch_run(run_dir.batch)
        self.name: Final = self._file.name

    def is_running(self) -> bool:
        """Returns whether another command runs the batch. Saves a run that has crashed."""
        return bool(self._file.node_id) and not self._try_recover()

    @contextmanager
    def reading(self) -> Generator[SyncNode]:
        """Yields the running node, or else an idle one with a copy of the saved state."""
        while self._file.node_id and not self._try_recover():
            if state_dir.read_connection_info(self._state):
                select_node(str(self._state), self._dir.path)
                with SyncNode(Address(socket=str(self._state / state_dir.SOCKET_FILE))) as node:
                    yield node
                return
            time.sleep(_POLL_INTERVAL_S)  # The node is starting or being saved.
            self._file = read_batch_run(self._dir.batch)
        select_node(None, self._dir.path)
        with LocalNode([*_NODE_OPTIONS, "--cells=1"], prepare=self._restore) as node:
            yield node

    @contextmanager
    def running(self, settings: Settings) -> Generator[SyncNode]:
        """Yields a node on which to submit and await the batch, and then saves the run."""
        self._dir.lock()
        if not self._is_new:
            self._recover()
        self._file = replace(self._file, node_id=secrets.token_hex(6))
        self._state.mkdir(mode=0o700, parents=True)
        if not self._is_new:
            self._restore(self._state)
        self._write_file()
        select_node(str(self._state), self._dir.path)
        private, is_exported = self._node(), False
        try:
            with private as node:
                try:
                    yield node
                finally:
                    if is_exported := self._has_ended(node):
                        self._export(node)
                    else:
                        private.kill()  # The user will not wait, so recovery bills the calls.
        finally:
            self._save() if is_exported else self._settle()
            self._dir.release()
        if not settings.quiet:
            why = f"maxwell why {shlex.quote(self.name)}"
            print_note(f"maxwell: results are in {self._dir.path}; see `{why}`")

    @property
    def _state(self) -> Path:
        name = f"maxwell-run-{self._file.node_id}"
        path = state_dir.default_state_dir().with_name(name)
        fits = state_dir.fits_socket_address(path / state_dir.SOCKET_FILE)
        return path if fits else Path("/var/tmp", name)  # noqa: S108 - a random name

    def _node(self) -> LocalNode:
        flags = (f"{flag}={value}" for flag, value in self._file.node_flags.items())
        return LocalNode([*_NODE_OPTIONS, *flags], state=self._state)

    def _restore(self, state: Path) -> None:
        restore_state(self._dir.node, state)

    def _try_recover(self) -> bool:
        """Returns False if another process holds the run."""
        try:
            self._dir.lock()
        except ConfigError:
            return False
        self._recover()
        self._dir.release()
        return True

    def _recover(self) -> None:
        self._file = read_batch_run(self._dir.batch)
        if not self._file.node_id:
            return
        if not self._state.is_dir():
            raise ConfigError(
                f"the run in {self._dir.path} was not saved, and {self._state} does not exist",
                code="MX1002",
                hint="open it once on the machine, and as the user, that ran it",
            )
        self._settle()

    def _settle(self) -> None:
        """Saves a node that has crashed. Booting it bills the lost jobs and cancels the rest."""
        if (self._state / state_dir.DATABASE_FILE).exists():
            with self._node() as node:
                self._export(node)
        self._save()

    def _status(self, node: SyncNode) -> Process | None:
        """Returns None if the node has not accepted the batch."""
        try:
            return node.process(self.name).info()
        except NodeError as error:
            if error.code != "MX2002":
                raise
            return None

    def _has_ended(self, node: SyncNode) -> bool:
        with suppress(NodeError):
            return (status := self._status(node)) is not None and status.outcome is not None
        return False

    def _export(self, node: SyncNode) -> None:
        from maxwell.observe.solved_plot import solved_svg
        from maxwell.observe.task_table import TaskTable

        if self._status(node) is None:
            return
        self._is_new, batch = False, node.process(self.name)
        progress = batch.wait().batch
        assert progress, "BUG: not a batch"
        table = TaskTable(progress.columns, len(progress.steps))
        self._write(self._dir.results, table.csv_header() + table.csv_rows(batch.tasks()))
        self._write(self._dir.solved_plot, solved_svg(progress))

    def _save(self) -> None:
        """Moves the stopped node's state to the run directory. Safe to interrupt and repeat."""
        state = self._state
        with self._writing():
            if self._is_new:  # The batch was rejected.
                self._dir.batch.unlink()
                self._dir.remove_unused()
            else:
                save_state(state, self._dir.node)
                self._file = replace(self._file, node_id="")
                self._write_file()
        shutil.rmtree(state, ignore_errors=True)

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
                hint=f"its state is kept in {self._state}; remove the cause, and run "
                f"`maxwell why {shlex.quote(self.name)}`",
            ) from error
