"""Formats the table of grants for `maxwell grant ls`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.limit_pairs import UNLIMITED_UJ
from maxwell.units import format_cost
from maxwell.views.column_fitting import Column, plain_lines
from maxwell.views.number_format import joules
from maxwell.views.unconfirmed_format import unconfirmed_columns

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import Grant


def grant_lines(grants: Sequence[Grant], width: int | None) -> list[str]:
    """Returns a header and one line per grant."""
    columns = [
        Column(title="id", cells=[g.id for g in grants], rank=0, justify="left"),
        Column(title="holder", cells=[g.holder for g in grants], rank=1, justify="left"),
    ]
    if any(g.cost_microusd is not None for g in grants):
        limits = ["–" if g.cost_microusd is None else format_cost(g.cost_microusd) for g in grants]
        columns += [
            Column(title="spent", cells=[format_cost(g.spent_microusd) for g in grants], rank=0),
            Column(title="limit", cells=limits, rank=0),
        ]
    if any(g.energy_uj < UNLIMITED_UJ for g in grants):
        left = [joules(g.left_uj) if g.energy_uj < UNLIMITED_UJ else "–" for g in grants]
        total = [joules(g.energy_uj) if g.energy_uj < UNLIMITED_UJ else "–" for g in grants]
        columns += [
            Column(title="left", cells=left, rank=0),
            Column(title="total", cells=total, rank=1),
        ]
    columns += unconfirmed_columns((g.unconfirmed_microusd, g.unconfirmed_uj) for g in grants)
    columns += [
        Column(title="expires", cells=[g.expires_at[:16] for g in grants], rank=2, justify="left"),
        Column(title="processes", cells=[f"{g.processes:,}" for g in grants], rank=3),
        Column(title="account", cells=[g.account for g in grants], rank=4, justify="left"),
    ]
    if any(grant.node for grant in grants):
        nodes = [grant.node or "–" for grant in grants]
        columns.append(Column(title="node", cells=nodes, rank=1, justify="left"))
    return plain_lines(columns, width)
