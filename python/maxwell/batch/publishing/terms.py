"""Stores the private terms of a run, and reads those of a run or of a batch on a node."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.private_terms import (
    RUN_LABEL,
    with_env_files,
    with_path,
    with_process,
    with_variables,
)
from maxwell.client import requests
from maxwell.errors import ConfigError, MaxwellError
from maxwell.records.private_terms import PRIVATE_TERMS_FILE, PrivateTerms
from maxwell.records.run_directory import HISTORY_FILE, NODE_DIR
from maxwell.records.run_files import RunFiles
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Submission

_PATH: Final = f"{NODE_DIR}/{PRIVATE_TERMS_FILE}"
_BYTES_MAX: Final = 16 << 20


class RecordedOptions(msgspec.Struct, frozen=True):
    """The options that show what is private in a run of an earlier release."""

    judge_only: tuple[str, ...] = ()
    vary: dict[str, list[str]] = {}
    folder: str = ""
    judge_folder: str = ""
    project_folder: str = ""


def record_terms(run: Path, work: Submission) -> None:
    """Adds the terms of a submission to those of its run."""
    terms = PrivateTerms()
    with suppress(ConfigError):  # A damaged file must not keep a run from continuing.
        terms = _stored(run)
    terms = with_path(with_variables(terms, os.environ), os.path.abspath(run), RUN_LABEL)
    terms = with_process(terms, work.process or {}, work.tasks.vary if work.tasks else {})
    terms = with_env_files(terms, work.process or {}, work.folder)
    try:
        put_file(run / _PATH, json.dumps(msgspec.to_builtins(terms)).encode(), secret=True)
    except OSError as error:
        raise ConfigError(f"failed to write {run / _PATH}: {error.strerror}") from error


def run_terms(run: Path) -> PrivateTerms:
    """Returns a run's terms with its present path. Raises `ConfigError` if they are damaged."""
    terms = _stored(run)
    if not (terms.salt or (run / HISTORY_FILE).exists()):
        from maxwell.batch.runs.old_runs import submitted_options

        if (options := submitted_options(run, RecordedOptions)) is not None:
            terms = with_process(PrivateTerms(), msgspec.structs.asdict(options), {})
    return with_path(terms, os.path.abspath(run), RUN_LABEL)


def node_terms(node: SyncNode, name: str) -> PrivateTerms:
    """Returns a batch's terms. If an earlier release ran it, its kept submission must serve."""
    terms = PrivateTerms()
    try:
        data = b"".join(node.chunks(requests.process_path(name, "/private")))
        terms = msgspec.json.decode(data, type=PrivateTerms)
    except MaxwellError as error:
        if error.code == "MX2001":  # Any other is that of an earlier release, or recurs.
            raise
    if not terms.salt and (work := kept_submission(node, name)) is not None:
        return with_process(terms, work.process or {}, {})
    return terms


def kept_submission(node: SyncNode, name: str) -> Submission | None:
    """Returns the latest submission of a finished batch, unless its node has kept none."""
    try:
        return node.ask(requests.retry_submission(name, resume=True))
    except MaxwellError as error:
        if error.code == "MX2001":
            raise
        return None


def _stored(run: Path) -> PrivateTerms:
    with RunFiles(run) as files:
        try:
            return msgspec.convert(json.loads(files.read(_PATH, _BYTES_MAX) or b"{}"), PrivateTerms)
        except (ValueError, RecursionError) as error:
            raise files.error(_PATH, error) from error
