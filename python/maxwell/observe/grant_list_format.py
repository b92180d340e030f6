"""Formats the table of grants for `maxwell grant ls`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.observe.column_fitting import Column, plain_lines
from maxwell.observe.number_format import joules

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.api.models import Grant


def grant_lines(grants: Sequence[Grant], width: int | None) -> list[str]:
    """Returns a header and one line per grant."""
    columns = [
        Column(title="id", cells=[g.id for g in grants], rank=0, justify="left"),
        Column(title="holder", cells=[g.holder for g in grants], rank=1, justify="left"),
        Column(title="left", cells=[joules(g.left_uj) for g in grants], rank=0),
        Column(title="total", cells=[joules(g.energy_uj) for g in grants], rank=0),
        Column(title="expires", cells=[g.expires_at[:16] for g in grants], rank=2, justify="left"),
        Column(title="processes", cells=[f"{g.processes:,}" for g in grants], rank=3),
        Column(title="account", cells=[g.account for g in grants], rank=4, justify="left"),
    ]
    if any(grant.node for grant in grants):
        nodes = [grant.node or "–" for grant in grants]
        columns.append(Column(title="node", cells=nodes, rank=1, justify="left"))
    return plain_lines(columns, width)
