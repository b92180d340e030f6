"""Validates a daemon's configuration file: a fleet file without processes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config.schema import RewardConfig
    from maxwell.config.table_reader import Table
    from maxwell.config.top_level_tables import Tables

_HINTS: Final = {
    "process": "`maxwell submit FLEET.toml` hands processes to the node when it is up",
    "account": "`maxwell account new` opens one when the node is up, and it stays",
}
"""Tables that a daemon's configuration may not contain, with a hint for each."""
_RUN_ONLY_KEYS: Final = {
    "duration": "a node stays up until it is stopped",
    "deterministic": "a node lives on the real clock",
    "quality_bits_per_joule": "a node forgets who has ended, and what that was worth",
}
"""`[node]` keys that apply only to standalone runs, with the reason."""


def check_node_file(top: Table, tables: Tables, rewards: Iterable[RewardConfig]) -> None:
    """Records an error for each setting that a daemon does not support."""
    for reward in rewards:
        table = tables.by_name.get(("reward", reward.name))
        if table is None:
            continue  # the missing name is already reported
        if not reward.pays_credits:
            table.report_error(
                "pays",
                "pays: a multiple of its cost, and nobody is here to try it",
                code="MX1021",
                hint='say what it pays, such as pays = "5 mJ"',
            )
        if table.has("deadline"):
            table.report_error(
                "deadline",
                "deadline: it counts from the start of a run, and a node starts again",
                code="MX1009",
                hint="drop it, and take the reward out of the file when it is over",
            )
    for key, hint in _HINTS.items():
        if top.has(key):
            top.report_error(key, f"the file of a node has no {key}", code="MX1009", hint=hint)
    node = tables.by_name["node", ""]
    for key, reason in _RUN_ONLY_KEYS.items():
        if node.has(key):
            node.report_error(
                key,
                f"{key}: {reason}",
                code="MX1009",
                hint=f"drop it; `maxwell run` takes a fleet with {key}",
            )
