"""Validates a daemon's configuration file: a fleet file without processes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config.schema import RewardConfig
    from maxwell.config.table_reader import Table
    from maxwell.config.top_level_tables import Tables

_HINTS: Final = {
    "process": "start the node, then submit processes with `maxwell submit FLEET.toml`",
    "account": "start the node, then create a persistent account with `maxwell account new`",
}
"""Tables that a daemon's configuration may not contain, with a hint for each."""
_RUN_ONLY_KEYS: Final = {
    "duration": "a daemon runs until it is stopped",
    "deterministic": "a daemon runs in real time",
}
"""`[node]` keys that apply only to standalone runs, with the reason."""


def check_node_file(top: Table, tables: Tables, rewards: Iterable[RewardConfig]) -> None:
    """Records an error for each setting that a daemon does not support."""
    for reward in rewards:
        table = tables.by_name.get(("reward", reward.name))
        if table is None:
            continue  # the missing name is already reported
        if not reward.pays_credits:
            table.reject(
                "pays",
                "a node configuration requires a fixed price, because there is no process "
                "to measure the cost with",
                code="MX1021",
                hint='set a fixed price, such as pays = "5 mJ"',
            )
        if table.has("deadline"):
            table.reject(
                "deadline",
                "not supported in a node configuration: deadlines are relative to the "
                "start of a run",
                code="MX1009",
                hint="remove deadline, and delete the reward when it is no longer needed",
            )
    for key, hint in _HINTS.items():
        if top.has(key):
            top.report_error(
                key, f"[[{key}]] is not supported in a node configuration", code="MX1009", hint=hint
            )
    node = tables.by_name["node", ""]
    for key, reason in _RUN_ONLY_KEYS.items():
        if node.has(key):
            node.reject(
                key,
                f"not supported in a node configuration: {reason}",
                code="MX1009",
                hint=f"remove {key}, or run the fleet with `maxwell run`",
            )
