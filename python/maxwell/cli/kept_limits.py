"""Remembers `maxwell up --power` and `--budget`, so that a restart does not lift the limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.errors import NodeError
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.config import NodeConfig

LIMIT_FILE: Final = "energy-limit.json"


class _Limit(msgspec.Struct, frozen=True):
    power_mw: int | None = None
    budget_uj: int | None = None


def with_kept_limit(node: NodeConfig, state: Path, *, is_given: bool) -> NodeConfig:
    """Stores the limit of a command line that has one, or else applies the stored limit.

    A limit in the configuration file takes precedence over a stored one.

    Raises:
        NodeError: MX2008 if the limit cannot be stored or read.
    """
    path, limit = state / LIMIT_FILE, _Limit(node.power_mw, node.budget_uj)
    encoded = msgspec.json.encode(limit)
    try:
        stored = path.read_bytes() if path.exists() else b"{}"
        if is_given and stored != encoded:
            put_file(path, encoded, sync=True)
        if is_given or limit != _Limit():
            return node
        limit = msgspec.json.decode(stored, type=_Limit)
    except (OSError, msgspec.DecodeError) as error:
        raise NodeError(
            f"failed to keep the node's energy limit in {path}: {error}",
            code="MX2008",
            hint="check the disk, and pass --power or --budget",
        ) from error
    return replace(node, power_mw=limit.power_mw, budget_uj=limit.budget_uj)
