"""Converts submissions to portable job specs that reference files by SHA-256."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.job_options import FILE_KEYS, JOB_OPTIONS
from maxwell.config.module_resolver import resolve_file, resolve_module
from maxwell.config.tasks import split_workdir
from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.http.validation import read_submission
from maxwell.util.printable_text import encodable

if TYPE_CHECKING:
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api.models import Submission

DEFAULT_UMASK: Final = 0o022
"""The umask of a carried command. Job rows omit this value."""
SPEC_BYTES_MAX: Final = 256 << 10
"""Maximum job spec size. Each is stored with its job's result."""
_PORTABLE_REFERENCE: Final = re.compile(r"(samples|pypi):")
"""Prefixes of references that every node can resolve."""
_CACHED: Final = "cache:"
_PINS: Final = {option.key: option.pins for option in JOB_OPTIONS}


def is_portable(submission: Submission) -> bool:
    """Returns whether a submission can run on any node."""
    process = submission.process
    if process is None or submission.attach or process.get("account", "") is None:
        return False
    if submission.sandbox is not None:
        return False
    pinning = ("always",) if submission.carry else ("always", "unless_carried")
    if any(_PINS.get(key) in pinning for key in process):
        return False
    return not any(str(process.get(key, "")).startswith(_CACHED) for key in FILE_KEYS)


def pending_uploads(submission: Submission) -> list[tuple[str, str]]:
    """Returns (setting, file name) pairs for referenced files that are not yet uploaded."""
    references = [(key, (submission.process or {}).get(key)) for key in FILE_KEYS]
    return [
        (key, name)
        for key, name in references
        if isinstance(name, str)
        and name not in submission.files
        and not _PORTABLE_REFERENCE.match(name)
    ]


def upload_files(submission: Submission, uploads: UploadStore) -> Submission:
    """Adds a submission's files to the upload store and returns the updated submission.

    Raises:
        ConfigError: MX1101 if a file is missing.
    """
    files = dict(submission.files)
    for key, name in pending_uploads(submission):
        resolve = resolve_module if key == "module" else resolve_file
        files[name] = uploads.add_pinned(resolve(name, Path(submission.folder)))
    return replace(submission, files=files, folder="/")


async def to_submit_request(submission: Submission, uploads: UploadStore) -> Submit:
    """Converts a submission to an engine request.

    Raises:
        ConfigError: see `read_submission`. Messages use the submitter's file names.
    """
    try:
        return await read_submission(submission, uploads)
    except MaxwellError as error:
        error.message = uploads.strip_store_paths(error.message)
        raise


def with_relative_masks(submission: Submission, directory: str) -> Submission:
    """Makes `masked_files` relative to a job's directory, so that they apply to its copies."""
    paths = (os.path.join(directory, name) for name in submission.masked_files)
    return replace(submission, masked_files=[os.path.relpath(path, directory) for path in paths])


def carried_directory(submission: Submission) -> Path | None:
    """Returns the directory of a `--carry` job, with symlinks resolved.

    Raises:
        ConfigError: MX1000 if its path is not UTF-8, which a job's row cannot store.
    """
    if not submission.carry or submission.process is None:
        return None
    base, _ = split_workdir(submission.process, submission.tasks and submission.tasks.columns)
    paths = submission.carried
    path = os.path.realpath(paths.root if paths else Path(submission.folder, base))
    if encodable(path) != path:
        raise ConfigError(f"--carry requires a directory whose path is valid UTF-8: {path!r}")
    return Path(path)
