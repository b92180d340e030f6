"""Work that any node can run: what is submitted, with its files by their SHA-256."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.failures import encodable
from maxwell.errors import ConfigError, MaxwellError
from maxwell.modules import resolve_file, resolve_module
from maxwell.serve.http.asked import read_submission

if TYPE_CHECKING:
    from maxwell.serve.api import Submission
    from maxwell.serve.uploads import Uploads
    from maxwell.serve.verbs import Submit

_BOUND: Final = frozenset({"command", "dirs", "requests", "models", "rewards", "folder"})
"""Keys of a process that name something of the node to which it was submitted."""
_EVERYWHERE: Final = re.compile(r"(samples|pypi):")
"""Begins names of what each node finds by itself."""
_CACHED: Final = "cache:"


def can_travel(submission: Submission) -> bool:
    """Returns whether any node can run it."""
    process = submission.process
    if process is None or submission.attach or process.get("account", "") is None:
        return False
    bound = _BOUND - {"command", "folder"} if submission.carry else _BOUND
    named = [str(process.get(key, "")) for key in ("module", "stdin")]
    return not process.keys() & bound and not any(name.startswith(_CACHED) for name in named)


def files_of(submission: Submission) -> list[tuple[str, str]]:
    """Returns which files it names that are not uploaded, with the keys that name them."""
    named = [(key, (submission.process or {}).get(key)) for key in ("module", "stdin")]
    return [
        (key, name)
        for key, name in named
        if isinstance(name, str) and name not in submission.files and not _EVERYWHERE.match(name)
    ]


def gather(submission: Submission, uploads: Uploads) -> Submission:
    """Returns it with all files that it names kept among the uploads.

    Raises:
        ConfigError: MX1101 when one is not there.
    """
    files = dict(submission.files)
    for key, name in files_of(submission):
        resolve = resolve_module if key == "module" else resolve_file
        files[name] = uploads.add_pinned(resolve(name, Path(submission.folder)))
    return replace(submission, files=files, folder="/")


async def read_work(submission: Submission, uploads: Uploads) -> Submit:
    """Returns what a node's engine is asked to take in.

    Raises:
        ConfigError: as `read_submission`; files have the names that their user knows.
    """
    try:
        return await read_submission(submission, uploads)
    except MaxwellError as error:
        error.message = uploads.shorten(error.message)
        raise


def folder_of(submission: Submission) -> Path | None:
    """Returns the directory of a `--carry` job, with symlinks resolved.

    Raises:
        ConfigError: MX1000 if its path is not UTF-8, which a job's row cannot store.
    """
    if not submission.carry or submission.process is None:
        return None
    path = os.path.realpath(Path(submission.folder, str(submission.process.get("folder", ""))))
    if encodable(path) != path:
        raise ConfigError(f"--carry needs a directory whose path is UTF-8: {path!r}")
    return Path(path)
