"""`batch.json`, which marks the run directory of `maxwell run --tasks` or `--sandboxes`."""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from pathlib import Path

NodeFlag = Literal["--power", "--model-power", "--cells"]
_BYTES_MAX: Final = 1 << 20


class BatchRunFile(msgspec.Struct, frozen=True, tag_field="schema", tag="maxwell.batch/1"):
    """It is not signed, so a resume compares it with `RunSettings`."""

    name: str
    node_flags: dict[NodeFlag, str] = {}
    node_id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,16}\Z")] = ""
    """Identifies the run's latest node, until its results have been exported."""
    is_single: bool = False
    """Whether the run is one job with sandboxes, and not a batch."""
    image_cache_max: str | None = None


def read_batch_run(path: Path) -> BatchRunFile:
    """Reads the file, or raises `ConfigError`."""
    with RunFiles(path.parent) as files:
        if (data := files.read(path.name, _BYTES_MAX)) is None:
            raise files.error(path.name, os.strerror(errno.ENOENT))
        return files.decode(path.name, data, BatchRunFile)
