"""Remembers the energy limits of `maxwell up`, so that a restart does not lift them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.errors import NodeError
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from maxwell.config import NodeConfig

_LIMITS: Final = {
    "energy-limit.json": {"power": "power_mw", "budget": "budget_uj"},
    "model-power-limit.json": {"model_power": "model_power_mw"},
}
"""Each file's options and their fields. Giving one option of a file replaces all of its values."""


def with_kept_limits(node: NodeConfig, state: Path, given: Collection[str]) -> NodeConfig:
    """Stores the limits whose options are `given`, and applies the other stored ones.

    A limit in the configuration file takes precedence over a stored one.

    Raises:
        NodeError: MX2008 if a limit cannot be stored or read.
    """
    for name, fields in _LIMITS.items():
        limit = {field: getattr(node, field) for field in fields.values()}
        is_given = not fields.keys().isdisjoint(given)
        node = replace(node, **_kept(state / name, limit, is_given=is_given))
    return node


def _kept(path: Path, limit: dict[str, int | None], *, is_given: bool) -> dict[str, int | None]:
    encoded = msgspec.json.encode(limit)
    try:
        stored = path.read_bytes() if path.exists() else b"{}"
        if is_given and stored != encoded:
            put_file(path, encoded, sync=True)
        if is_given or any(value is not None for value in limit.values()):
            return limit
        kept = msgspec.json.decode(stored, type=dict[str, int | None])
    except (OSError, msgspec.DecodeError) as error:
        raise NodeError(
            f"failed to keep the node's energy limit in {path}: {error}",
            code="MX2008",
            hint="check the disk, and pass the limit again",
        ) from error
    return {field: kept.get(field) for field in limit}
