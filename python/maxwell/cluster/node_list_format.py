"""Formats the table printed by `maxwell node ls`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cluster.node_api_models import STATE_LABELS
from maxwell.units import format_count
from maxwell.views.column_fitting import Column, plain_lines
from maxwell.views.number_format import price, watts

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.cluster.node_api_models import ClusterNode, StandaloneNode


def node_lines(nodes: Sequence[ClusterNode], width: int | None) -> list[str]:
    """Returns a header followed by one line per node."""
    is_up = [node.state in ("up", "draining") for node in nodes]

    def if_up(cells: list[str]) -> list[str]:
        return [cell if up else "–" for cell, up in zip(cells, is_up, strict=True)]

    columns = [
        Column(title="name", cells=[node.name for node in nodes], rank=0, justify="left"),
        Column(title="state", cells=[_state(node) for node in nodes], rank=0, justify="left"),
        Column(title="cores", cells=[f"{n.cells:,}" if n.cells else "–" for n in nodes], rank=3),
        Column(title="price", cells=if_up([price(node.price_ppm) for node in nodes]), rank=1),
        Column(title="power", cells=if_up([watts(node.power_mw) for node in nodes]), rank=1),
        Column(title="headroom", cells=if_up([watts(node.headroom_mw) for node in nodes]), rank=1),
        Column(title="heat", cells=if_up([_heat(node) for node in nodes]), rank=2),
        *_gpu_columns(nodes),
        Column(title="jobs", cells=if_up([f"{node.jobs:,}" for node in nodes]), rank=0),
        Column(title="version", cells=[node.version or "–" for node in nodes], rank=1),
    ]
    lowered = [node.evacuation_price_ppm for node in nodes]
    if any(ppm is not None for ppm in lowered):
        cells = ["–" if ppm is None else price(ppm) for ppm in lowered]
        columns.insert(4, Column(title="evacuation price", cells=cells, rank=1))
    if any(node.accounts_on for node in nodes):
        cells = [node.accounts_on or "–" for node in nodes]
        columns.append(Column(title="accounts on", cells=cells, rank=0, justify="left"))
    waits = [drain_line(node) for node in nodes if node.drain_deadline and node.jobs]
    unreachable = [
        f"{node.name} cannot reach {provider}: {error}"
        for node in nodes
        for provider, error in node.unreachable_providers.items()
    ]
    return plain_lines(columns, width) + _problem_lines(nodes) + unreachable + waits


def drain_line(node: ClusterNode) -> str:
    return f"{node.name} waits for {format_count(node.jobs, 'job')} until {node.drain_deadline}"


def standalone_lines(node: StandaloneNode, width: int | None) -> list[str]:
    """Returns a header and one line for a node outside a cluster."""
    columns = [
        Column(title="name", cells=[node.name], rank=0, justify="left"),
        Column(title="state", cells=[node.state], rank=0, justify="left"),
        Column(title="cores", cells=[f"{node.cells:,}"], rank=3),
        Column(title="price", cells=[price(node.price_ppm)], rank=1),
        Column(title="power", cells=[watts(node.power_mw)], rank=1),
        *_gpu_columns([node]),
        Column(title="jobs", cells=[f"{node.jobs:,}"], rank=0),
        Column(title="version", cells=[node.version], rank=1),
    ]
    return plain_lines(columns, width) + _problem_lines([node])


def _problem_lines(nodes: Sequence[ClusterNode | StandaloneNode]) -> list[str]:
    """Follows the table, because a reason may be wider than it."""
    return [f"{node.name} takes no work: {node.problem}" for node in nodes if node.problem]


def _gpu_columns(nodes: Sequence[ClusterNode | StandaloneNode]) -> list[Column]:
    if not any(node.gpus for node in nodes):
        return []
    cells = [
        f"{n.free_gpus}/{n.gpus}" if n.gpus and n.state in ("up", "draining") else "–"
        for n in nodes
    ]
    return [Column(title="free GPUs", cells=cells, rank=1)]


def _state(node: ClusterNode) -> str:
    """Formats a node's state, adding its thermal state if abnormal."""
    label = STATE_LABELS.get(node.state, node.state.replace("_", " "))
    return (
        label if node.is_stale or node.heat in ("", "ok", "draining") else f"{label}, {node.heat}"
    )


def _heat(node: ClusterNode) -> str:
    return "–" if node.temperature_c is None else f"{node.temperature_c:.0f} °C"
