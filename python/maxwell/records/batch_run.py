"""`batch.json`, which marks the run directory of `maxwell run --tasks` or `--sandboxes`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

NodeFlag = Literal["--power", "--model-power", "--cells"]


class BatchRunFile(msgspec.Struct, frozen=True, tag_field="schema", tag="maxwell.batch/1"):
    """Jobs can write to this file, so it holds no path and no arbitrary option."""

    name: str
    node_flags: dict[NodeFlag, str] = {}
    node_id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,16}\Z")] = ""
    """Identifies the private node whose state has yet to be saved, if there is one."""
    is_single: bool = False
    """Whether the run is one job with sandboxes, and not a batch."""
    image_cache_max: str | None = None


def read_batch_run(path: Path) -> BatchRunFile:
    """Reads the file, or raises `ConfigError`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=BatchRunFile)
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"failed to read {path}: {error.strerror if isinstance(error, OSError) else error}",
            code="MX1002",
            hint="pass the directory that `maxwell run --tasks` printed",
        ) from error
