"""Sorting, filtering, selection and rendering for `maxwell top`."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.batch.views.shares import share_table
from maxwell.records.status_snapshot import ProcessView
from maxwell.units import format_bytes
from maxwell.views.column_fitting import Column, build_table
from maxwell.views.number_format import joules, seconds, watts
from maxwell.views.process_list_format import loop_columns, payer
from maxwell.views.process_tables import (
    STATE_STYLES,
    head_line,
    live_columns,
    outcome_style,
    price_parts,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import RenderableType

    from maxwell.records.api.models import Node, Process, Sample

PRICES_MAX: Final = 240
"""Length of the price history in seconds."""
FRAME_ROWS: Final = 5
"""Terminal rows reserved for the header and footer."""
BATCH_ROWS_PART: Final = 4
"""The judged batches take at most one in this many terminal rows, without their notes."""


class SortOrder(NamedTuple):
    """A sort order for the process table."""

    key: str
    """Key binding, matching htop where possible."""
    name: str
    field: str
    """Process attribute to sort by. None sorts as the largest value."""
    descending: bool = True


ORDERS: Final = (
    SortOrder("P", "power", "power_mw"),
    SortOrder("E", "energy", "energy_uj"),
    SortOrder("M", "memory", "memory_bytes"),
    SortOrder("T", "time", "age_ms"),
    SortOrder("U", "balance", "balance_credits"),
    SortOrder("B", "time until empty", "bankrupt_in_ms", descending=False),
    SortOrder("N", "name", "name", descending=False),
)
_NEVER: Final = 1 << 62


class TopView:
    """Process table state, independent of the terminal.

    Attributes:
        filter: Substring to match in a process's name, payer, node or command.
        selected: Name of the selected process, or None if the table is empty.
    """

    def __init__(self) -> None:
        self.filter = ""
        self.selected: str | None = None
        self.order = ORDERS[0]
        self.inverted = False
        self._node: Node | None = None
        self._totals: list[tuple[str, str]] = []
        """Header fields that apply only to clusters and batches."""
        self._processes: list[Process] = []
        self._batches: list[Process] = []
        self._shown: list[Process] = []
        self._prices: deque[int] = deque(maxlen=PRICES_MAX)

    def update(self, sample: Sample) -> None:
        self._node = sample.node
        # The selection and its actions require names that are unique and never change.
        self._processes = [
            msgspec.structs.replace(p, name=p.qualified_name or p.name)
            for p in sample.processes
            if not p.batch
        ]
        self._batches = [p for p in sample.processes if p.batch]
        self._totals = []
        if queued := sum(p.batch.queued for p in sample.processes if p.batch):
            self._totals.append(("queued", f"{queued:,}"))
        if isinstance(sample.cluster_power_mw, int):
            self._totals.append(("cluster", watts(sample.cluster_power_mw)))
        self._prices.append(sample.node.price_ppm)
        self.arrange()

    def arrange(self) -> None:
        """Reapplies the filter and sort order, preserving the selection if visible."""
        order, word = self.order, self.filter.casefold()
        row = self._row()
        self._shown = sorted(
            (p for p in self._processes if word in _search_text(p)),
            key=lambda p: p.name,
        )

        def rank(process: Process) -> int | str:
            value: int | str | None = getattr(process, order.field)
            return _NEVER if value is None else value

        self._shown.sort(key=rank, reverse=order.descending != self.inverted)
        if not any(p.name == self.selected for p in self._shown):
            self._select(row)

    def sort_by(self, key: str) -> bool:
        """Selects the sort order bound to `key`; returns False if there is none."""
        for order in ORDERS:
            if order.key == key:
                self.order = order
                self.arrange()
                return True
        return False

    def move(self, rows: int) -> None:
        self._select(self._row() + rows)

    def draw(self, *, width: int, height: int, footer: str) -> RenderableType:
        from rich.console import Group
        from rich.text import Text

        if self._node is None:
            return Text("waiting for metrics from the node …")
        batch_lines = self._batch_lines(width, height)
        rows = max(1, height - FRAME_ROWS - len(batch_lines))
        first = max(0, min(self._row() - rows // 2, len(self._shown) - rows))  # Centres that row.
        shown = self._shown[first : first + rows]
        styles = [
            "reverse"
            if process.name == self.selected
            else outcome_style(process) or STATE_STYLES.get(process.state, "")
            for process in shown
        ]
        return Group(
            head_line(self._head(self._node, width), width=width),
            "",
            *(Text(line, no_wrap=True) for line in batch_lines),
            build_table(_columns(shown, self._processes), styles=styles, width=width),
            Text(footer, style="dim", no_wrap=True, overflow="ellipsis"),
        )

    def _batch_lines(self, width: int, height: int) -> list[str]:
        """Returns the table of the judged batches, which leaves half the screen to the jobs."""
        word = self.filter.casefold()
        batches = [p for p in self._batches if word in _search_text(p)]
        lines = share_table(batches, width, rows_max=max(1, height // BATCH_ROWS_PART))
        lines = lines[: height // 2]
        return [*lines, ""] if lines else []

    def _head(self, node: Node, width: int) -> list[tuple[str, str]]:
        cap = "" if node.power_cap_mw is None else f" of {watts(node.power_cap_mw)}"
        hidden = len(self._processes) - len(self._shown)
        return [
            ("up", f"{seconds(node.uptime_ms / 1_000):>6}"),
            *price_parts(node.price_ppm, list(self._prices), width=width),
            ("power", f"{watts(node.power_mw) + cap:<{7 + len(cap)}}"),
            ("energy", f"{joules(node.energy_uj):<7}"),
            ("active", f"{len(self._processes):,}" + (f" ({hidden:,} hidden)" if hidden else "")),
            *self._totals,
        ]

    def _row(self) -> int:
        names = (index for index, p in enumerate(self._shown) if p.name == self.selected)
        return next(names, 0)

    def _select(self, row: int) -> None:
        last = len(self._shown) - 1
        self.selected = self._shown[max(0, min(row, last))].name if self._shown else None


def _columns(shown: Sequence[Process], all_processes: Sequence[Process]) -> list[Column]:
    """Returns the columns of `maxwell run`'s live table, plus loops, memory, node and payer."""
    columns = live_columns([_as_view(p) for p in shown], [_as_view(p) for p in all_processes])
    columns[2:2] = loop_columns(shown)  # It follows the state.
    memory = [format_bytes(p.memory_bytes) for p in shown]
    columns.insert(-2, Column(title="memory", cells=memory, rank=4, fixed=9))
    is_cluster = any(p.node for p in all_processes)
    if is_cluster or any(p.account != "default" for p in all_processes):
        columns.insert(
            1, Column(title="payer", cells=[payer(p) for p in shown], rank=1, justify="left")
        )
    if is_cluster:
        nodes = [p.node or "–" for p in shown]
        columns.insert(1, Column(title="node", cells=nodes, rank=0, justify="left"))
    return columns


def _search_text(process: Process) -> str:
    fields = (process.name, process.account, process.holder, process.node or "", process.what)
    return " ".join(fields).casefold()


def _as_view(process: Process) -> ProcessView:
    fields = {
        name: getattr(process, name)
        for name in ProcessView.__struct_fields__
        if hasattr(process, name)
    }
    bankrupt_in_ms = process.bankrupt_in_ms
    fields["bankrupt_in_s"] = None if bankrupt_in_ms is None else bankrupt_in_ms / 1_000
    fields["cost_microusd"] = sum(model.cost_microusd for model in process.models)
    fields["unconfirmed_microusd"] = sum(model.unconfirmed_microusd for model in process.models)
    return msgspec.convert({"cell": 0, **fields}, ProcessView)
