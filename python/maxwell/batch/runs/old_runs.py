"""Opens and converts the runs of releases 0.4.0 to 0.6.0, which have no signed settings.

Their node ran in a directory beside the default state directory, and was copied to `node/` when it
had stopped. The copy has a *seal* there: an empty file that is named after its digest. A killed run
made no copy, and so has *unsaved state*. `converted_settings` trusts either a seal or such state.

Release 0.4.0 kept no history, and no release up to 0.5.0 signed a score or saved result files.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.signed_files import describe_file, files_below
from maxwell.batch.runs.node_state import ATTENDANCE_FILE, runtime_directory
from maxwell.batch.runs.sandboxes import RunSandboxes
from maxwell.batch.runs.signed_settings import (
    SETTINGS_FILE,
    RunSettings,
    changed_run,
    file_digests,
    foreign_run,
)
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.client.temporary_node import LOG_FILE, LocalNode
from maxwell.errors import ConfigError
from maxwell.market.receipts.key import run_signer
from maxwell.records.api import state_dir
from maxwell.records.api.database_version import check_database_version
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, NODE_DIR
from maxwell.records.run_files import RunFiles
from maxwell.util.file_locks import is_locked

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from maxwell.records.batch_run import BatchRunFile
    from maxwell.records.run_directory import RunDirectory

_SANDBOXES_FILE: Final = "sandboxes.json"
_OMITTED: Final = {
    *(state_dir.SOCKET_FILE, state_dir.CONNECTION_FILE, state_dir.LOCK_FILE),
    *(state_dir.RESERVE_FILE, ATTENDANCE_FILE, LOG_FILE, "token"),
}
"""The files that were neither copied nor sealed."""
_OF_CONVERSION: Final = re.compile(rb"\.gitignore|\.copy|\.[0-9a-f]{16}")
"""The files that a conversion may have added before it was interrupted."""
_DATABASE_VERSION_MAX: Final = 6
_POLL_INTERVAL_S: Final = 0.05


class _LogPosition(msgspec.Struct):
    public_key: bytes = b""


class _Record(msgspec.Struct, frozen=True):
    submission: str


class _Submission(msgspec.Struct, frozen=True):
    process: msgspec.Raw


def submitted_options[T](run: Path, kind: type[T]) -> T | None:
    """Returns the options of a run without a history, which only its node's database has."""
    with (
        suppress(ConfigError, TypeError, ValueError),
        RunFiles(run) as files,
        closing(UntrustedDatabase(files, f"{NODE_DIR}/{state_dir.DATABASE_FILE}")) as database,
    ):
        (record,) = database.row("SELECT value FROM batch_records") or (b"",)
        submission = msgspec.json.decode(record, type=_Record).submission
        options = msgspec.json.decode(submission, type=_Submission).process
        return msgspec.json.decode(options, type=kind)
    return None


def unsaved_state(run_dir: RunDirectory, file: BatchRunFile) -> Path | None:
    """Returns the state that a killed run has left outside its directory, if this user has it."""
    if not file.node_id or os.path.lexists(run_dir.path / SETTINGS_FILE):
        return None
    state = runtime_directory(file.node_id)
    with suppress(OSError):
        if state.lstat().st_uid == os.getuid() and (state / state_dir.DATABASE_FILE).exists():
            return state
    return None


@contextmanager
def with_unsaved_state(run_dir: RunDirectory, file: BatchRunFile) -> Generator[Path]:
    """Yields a directory that has all of a run: its own, or a temporary one."""
    if (state := unsaved_state(run_dir, file)) is None:
        yield run_dir.path
        return
    with TemporaryDirectory(prefix="maxwell-old-run-") as name:
        whole = Path(name)
        _copy(state, whole / NODE_DIR)
        (whole / BATCH_FILE).write_bytes(msgspec.json.encode(file))
        with suppress(FileNotFoundError):
            shutil.copyfile(state / HISTORY_FILE, whole / HISTORY_FILE)
        yield whole


def converted_settings(
    run_dir: RunDirectory, file: BatchRunFile, node_options: Sequence[str]
) -> RunSettings:
    """Returns the settings of a trusted run, after fetching any unsaved state. Safe to repeat.

    Raises:
        ConfigError: MX1002 if the run has no seal, or has records that another key signed.
        OSError: its files cannot be read or written.
    """
    state = unsaved_state(run_dir, file)
    version, public_key = _writer(state or run_dir.node)
    if state is None and version > _DATABASE_VERSION_MAX:
        raise changed_run(run_dir.path, SETTINGS_FILE)
    signer, is_temporary = run_signer()
    if not is_temporary and public_key not in (b"", signer.public_key):
        raise foreign_run(run_dir.path)  # Records that two keys have signed fail their audit.
    if state is None:
        _require_seal(run_dir)
    else:
        _settle(state, node_options)
        shutil.rmtree(run_dir.node, ignore_errors=True)
        _copy(state, run_dir.node)  # The state stays, because this run may be a copy of another.
    history, sandboxes = (run_dir.node / name for name in (HISTORY_FILE, _SANDBOXES_FILE))
    return RunSettings(
        file,
        sandboxes=msgspec.json.decode(sandboxes.read_bytes(), type=RunSandboxes)
        if sandboxes.exists()
        else None,
        history=history.read_text("utf-8") if history.exists() else "",
        files=file_digests(run_dir.node),
        converted_state=state_digest(run_dir.node),
    )


def state_digest(state: Path) -> str:
    """Hashes a node's rows and logs, which stay the same until its first signed commit."""
    digest = hashlib.sha256()
    with RunFiles(state) as files, closing(UntrustedDatabase(files, state_dir.DATABASE_FILE)) as db:
        query = "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name"
        for (table,) in list(db.rows(query)):
            if not str(table).isidentifier():
                raise files.error(db.name, "it is not the database of a node")
            for row in db.rows(f"SELECT key, value FROM {table} ORDER BY key"):  # noqa: S608 - checked
                digest.update(msgspec.msgpack.encode((table, *row)))
        for path in sorted(files_below(state, [state_dir.LOGS_DIR])):
            digest.update(msgspec.msgpack.encode(describe_file(files, path)))
    return digest.hexdigest()


def _settle(state: Path, node_options: Sequence[str]) -> None:
    """Boots the node once more, so that it ends its jobs and erases their keys."""
    from maxwell.gateway.shared.usage_files import usage_files

    with suppress(FileNotFoundError):
        while is_locked(state / state_dir.LOCK_FILE):
            time.sleep(_POLL_INTERVAL_S)
    with LocalNode([*node_options], state=state):
        while usage_files(state / state_dir.LATE_USAGE_DIR) and is_locked(
            state / state_dir.LOCK_FILE
        ):
            time.sleep(_POLL_INTERVAL_S)


def _copy(state: Path, target: Path) -> None:
    ignore = shutil.ignore_patterns(*_OMITTED, state_dir.E2B_ENV_FILE)
    shutil.copytree(state, target, symlinks=True, ignore=ignore)


def _writer(state: Path) -> tuple[int, bytes]:
    """Returns the version of a node's database, and the key of its records if it has any."""
    with RunFiles(state) as files, closing(UntrustedDatabase(files, state_dir.DATABASE_FILE)) as db:
        (version,) = db.row("PRAGMA user_version") or (0,)
        check_database_version(state / db.name, version)
        row = db.row("SELECT value FROM records WHERE key = 0")
        try:
            position = msgspec.json.decode(row[0], type=_LogPosition) if row else _LogPosition()
        except (TypeError, msgspec.MsgspecError) as error:
            raise files.error(db.name, error) from error
    return version, position.public_key


def _require_seal(run_dir: RunDirectory) -> None:
    digest = hashlib.sha256()
    for path in sorted(run_dir.node.rglob("*")):
        name = os.fsencode(path.relative_to(run_dir.node))
        if _OF_CONVERSION.fullmatch(name):
            continue
        if path.is_symlink():
            digest.update(name + b"\0link" + os.fsencode(path.readlink()) + b"\0")
        elif path.is_file() and path.name not in _OMITTED:
            with path.open("rb") as file:
                digest.update(name + b"\0file" + hashlib.file_digest(file, "sha256").digest())
    seals = state_dir.default_state_dir().with_name(f"maxwell-seals-{os.getuid()}")
    if not (seal := seals / digest.hexdigest()).exists():
        seals.mkdir(mode=0o700, parents=True, exist_ok=True)
        trust = f"touch {shlex.quote(str(seal))}"
        raise ConfigError(
            f"{run_dir.node} has changed since it was saved, or is from another user or machine",
            code="MX1002",
            hint=f"continuing it runs its commands; if you trust it, run `{trust}`",
        )
