"""Names the attempt that uses a task's working directory."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import msgspec

ATTEMPTS_DIR: Final = ".maxwell-attempts"
"""In a project, it holds the directories of the confined batches that have no `--workdir`."""
ATTEMPT_PATH: Final = Path("/run/attempt")
"""Where a sandbox shows such a directory."""


class DirectoryUse(msgspec.Struct, frozen=True):
    """An attempt of a task of a run."""

    run_id: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{1,64}\Z")]
    """See `TaskTemplate.run_id`. It becomes part of a file name."""
    index: int
    attempt: int
    depth: int = 0
    """The number of components in its `TaskDirectory.path`."""


class TaskDirectory(msgspec.Struct, frozen=True):
    """The working directory of an attempt, relative to the part that has no placeholders.

    Attributes:
        path: its components up to the last one with a placeholder.
        below: the remaining components, such as `src` in `{id}/{attempt}/src`.
        is_per_attempt: whether it must have no other run's files, because a judge reads it or
            `{attempt}` is in it.
    """

    use: DirectoryUse
    path: str
    below: tuple[str, ...] = ()
    is_per_attempt: bool = False
