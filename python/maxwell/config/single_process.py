"""Builds the single-process fleet for `maxwell run x.wasm --energy-max 5J -- args`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.job_options import FLAG_NAMES
from maxwell.config.node import parse_node, process_name
from maxwell.config.parse import parse_fleet
from maxwell.config.table_reader import Source

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config.schema import FleetConfig

OPENING_FUNDS: Final = "2 J"
"""Initial balance under a power cap.

It is just enough to load the largest known module (1.1 J), pay the deposit and start running, so
that the power cap determines how much energy the module uses.
"""


def single_module(
    module: str,
    *,
    args: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
    dirs: Sequence[str] = (),
    process: Mapping[str, object] | None = None,
    node: Mapping[str, object] | None = None,
    base_dir: Path | None = None,
) -> FleetConfig:
    """Builds a fleet that runs a single WebAssembly module.

    If `node` sets `budget` and `process` does not set `funds`, the process receives the entire
    budget. If `node` sets `power`, the process starts with `OPENING_FUNDS` and is topped up from an
    account that receives all minted credits.

    Args:
        module: a path relative to `base_dir`, or a `pypi:` or `samples:` reference.
        args: the guest's arguments, excluding the program name.
        env: the guest's environment variables.
        dirs: directory mounts as `host:guest` or `host:guest:ro`.
        process: additional `[[process]]` keys, such as `{"memory_max": "64 MiB"}`.
        node: `[node]` keys, such as `{"budget": "5 J"}`. `cells` defaults to 1.
        base_dir: base for relative paths; defaults to the working directory.

    Raises:
        ConfigError: see `parse_fleet`.
    """
    source = Source("command line", flags=FLAG_NAMES)
    node_table: dict[str, object] = {"cells": 1, **(node or {})}
    # Validate the node first, or an invalid budget would also be reported as invalid funds.
    parse_node(node_table, source=source, overridden=(node or {}).keys() - {"cells"})
    process_table: dict[str, object] = {
        "name": process_name(module),
        "module": module,
        "args": list(args),
        **({"env": dict(env)} if env else {}),
        **({"dirs": list(dirs)} if dirs else {}),
        **(process or {}),
    }
    fleet: dict[str, object] = {"node": node_table, "process": [process_table]}
    if "budget" in node_table:
        process_table.setdefault("funds", node_table["budget"])
    elif "power" in node_table and "account" not in process_table:
        process_table.setdefault("funds", OPENING_FUNDS)
        process_table.setdefault("top_up", True)
        process_table["account"] = process_table["name"]
        fleet["account"] = [{"name": process_table["name"], "income_share": 1.0}]
    return parse_fleet(
        fleet,
        Path.cwd() if base_dir is None else base_dir,
        source=source,
    )
