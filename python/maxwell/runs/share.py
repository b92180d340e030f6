"""Writes the copy of a saved run that `maxwell report --share` gives to others.

The copy has only the files that the signed score covers, unchanged, so it passes the same audit.
They were written without secrets in commands, and none of them is a database, an environment or a
pickle.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.audit.run import audit_folder
from maxwell.audit.signed_files import COVERED_PATHS, SCORE_FILE, files_below
from maxwell.batch.redaction import secret_variables
from maxwell.errors import BadReceipt, ConfigError
from maxwell.records.batch_run import BatchRunFile
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, NODE_DIR, SAVED_DIR, TYPES_FILE
from maxwell.runs.disclosure import disclosure_text
from maxwell.runs.page.settings import BatchSettings
from maxwell.runs.result_writer import write_results
from maxwell.runs.results import RECORD_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.api.models import Process
    from maxwell.audit.result import Audit
    from maxwell.runs.saved_run import SavedRun

_GIT_FILES: Final = {".gitattributes": b"* -text -filter\n", ".gitignore": b"!*\n"}
"""Keep git from converting line ends, and from leaving out files such as `*.log`."""
_CHUNK_BYTES: Final = 1 << 20


class SharedCopy(NamedTuple):
    """What the user should know before passing a copy on."""

    audit: Audit
    is_signed: bool
    disclosure: str
    """See `disclosure_text`."""
    leaks: dict[str, str]
    """For each known secret that the copy has, its description and the first such file."""


def share_run(run: SavedRun, target: Path) -> SharedCopy:
    """Writes a copy to a new or empty directory, unless it would fail its audit.

    Raises:
        ConfigError: the directory is in use or cannot be written.
        BadReceipt: the run has been changed since it was signed.
    """
    _require_unused(run.files.path, target)
    history = run.files.read(HISTORY_FILE, RECORD_BYTES_MAX)
    real_target = target.resolve()
    partial = real_target.with_name(f".maxwell-{secrets.token_hex(8)}")
    try:
        partial.mkdir(parents=True)
        _copy_files(run, partial)
        audit = audit_folder(partial)
        if audit.violation is not None:
            raise BadReceipt(
                f"{run.files.path} fails its audit: {audit.violation.message}",
                code=audit.violation.code,
                hint=f"run `maxwell explain {audit.violation.code}` for possible causes",
            )
        copy = SharedCopy(
            audit=audit,
            is_signed=(partial / SCORE_FILE).exists(),
            disclosure=_disclosure(history, run.status.process),
            leaks=_find_leaks(partial, _known_secrets(history, run.status.process)),
        )
        partial.replace(real_target)
    except OSError as error:
        raise ConfigError(f"failed to write {target}: {error.strerror}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return copy


def _require_unused(source: Path, target: Path) -> None:
    try:
        is_used = bool(os.listdir(target))
    except FileNotFoundError:
        is_used = False
    except OSError as error:
        raise ConfigError(f"failed to write {target}: {error.strerror}") from error
    own_directories = (source.resolve() / name for name in (NODE_DIR, SAVED_DIR))
    if is_used or any(map(target.resolve().is_relative_to, own_directories)):
        raise ConfigError(
            f"--share needs a new or empty directory, but {shlex.quote(str(target))} is in use",
            code="MX1020",
            hint="choose another one",
        )


def _copy_files(run: SavedRun, target: Path) -> None:
    for path in files_below(run.files.path, [SCORE_FILE, TYPES_FILE, *COVERED_PATHS]):
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        with run.files.require(path) as source, (target / path).open("xb") as copy:
            shutil.copyfileobj(source, copy)
    if run.is_derived:
        write_results(run.files.path / NODE_DIR, run.name, target)
    marker = BatchRunFile(run.name, is_single=not run.status.process.batch)
    (target / BATCH_FILE).write_bytes(msgspec.json.encode(marker) + b"\n")
    for name, content in _GIT_FILES.items():
        (target / name).write_bytes(content)


def _disclosure(history: bytes | None, status: Process) -> str:
    text = disclosure_text(history, status.batch or None)
    if history is None and not text:  # Release 0.4.0 did not record whether it had a judge.
        return "the output of its judge, if it had one"
    return text


def _known_secrets(history: bytes | None, status: Process) -> dict[bytes, str]:
    """Describes this process's secret variables, and the batch's values that its history hides."""
    known = {value: f"the value of {name}" for name, value in secret_variables(os.environ.items())}
    if progress := status.batch:
        settings = BatchSettings(status, history)
        options = {
            "--vary": [value for values in progress.vary.values() for value in values],
            "--escalate": [step.value for step in progress.steps],
        }
        for option, values in options.items():
            for value in values:
                if settings.value(value) != value:
                    known.setdefault(value, f"a value of {option} that looks like a secret")
    return {os.fsencode(value): description for value, description in known.items()}


def _find_leaks(directory: Path, values: Mapping[bytes, str]) -> dict[str, str]:
    """Looks for secrets in results and output, which cannot be redacted once they are signed."""
    overlap = max(map(len, values), default=0)
    leaks: dict[str, str] = {}
    for path in sorted(files_below(directory, COVERED_PATHS)) if values else ():
        with (directory / path).open("rb") as file:
            text = b""
            while chunk := file.read(_CHUNK_BYTES):
                text = text[-overlap:] + chunk
                leaks = {name: path for value, name in values.items() if value in text} | leaks
    return leaks
