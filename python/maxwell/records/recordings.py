"""The transcripts from which a process's calls may be answered."""

from __future__ import annotations

from typing import Final

import msgspec

REPLAY_STREAM: Final = "replay"
"""The directory of logs in which a run keeps the transcripts that `--replay` has given it."""
UNRECORDED: Final = "a total of zero allows no new call, and no recorded reply matches this one"


class Recording(msgspec.Struct, frozen=True):
    """The transcript of an earlier process."""

    path: str
    """The path of its log, which need not exist."""
    is_borrowed: bool = True
    """False if that process belongs to the same job, whose bill therefore has its calls."""


class RecordingSource(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """An earlier process whose transcript a cluster may keep."""

    node: str
    pid: int
    result_id: str = ""
    """See `Process.result_id`. A task's history has none for an attempt that was lost."""
    is_borrowed: bool = True
    """False if the job's bill has that process's calls."""


def replay_number(index: int, step: int, steps: int) -> int:
    """Returns the number of the log in `REPLAY_STREAM` for a task's attempt on one step."""
    return (index - 1) * steps + step + 1
