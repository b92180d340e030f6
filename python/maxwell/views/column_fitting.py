"""Fits tables to the terminal width by dropping low-priority columns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

if TYPE_CHECKING:
    from rich.table import Table

GAP: int = 2
"""Number of spaces between columns."""

NAME_WIDTH_MAX: int = 28
"""Maximum name width. Longer names are truncated in the middle."""


class Column(msgspec.Struct, frozen=True, kw_only=True):
    """A table column: its title, cell values and layout."""

    title: str
    cells: Sequence[str]
    rank: int
    """Drop order on narrow terminals: highest rank first. Rank 0 is never dropped."""
    justify: Literal["left", "right"] = "right"
    fixed: int | None = None
    """Fixed width, which keeps a live table stable. None uses the widest cell."""

    @property
    def width(self) -> int:
        """Column width in characters."""
        if self.fixed is not None:
            return max(len(self.title), self.fixed)
        return max(len(self.title), *(len(cell) for cell in self.cells), 1)


def fit_columns(columns: Sequence[Column], width: int) -> list[Column]:
    """Drops low-priority columns until the rest fit in `width` characters."""
    visible = list(columns)
    while sum(column.width + GAP for column in visible) - GAP > width:
        droppable = [column for column in visible if column.rank > 0]
        if not droppable:
            break
        visible.remove(max(droppable, key=lambda column: column.rank))
    return visible


def build_table(columns: Sequence[Column], *, styles: Sequence[str], width: int) -> Table:
    """Builds a borderless table that fits in `width` characters.

    Args:
        styles: one Rich style per row.
    """
    from rich.table import Table

    assert all(len(column.cells) == len(styles) for column in columns)
    table = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold")
    visible = fit_columns(columns, width)
    for column in visible:
        table.add_column(
            column.title,
            justify=column.justify,
            no_wrap=True,
            overflow="ellipsis",
            width=None if column.fixed is None else column.width,
        )
    for index, style in enumerate(styles):
        table.add_row(*(column.cells[index] for column in visible), style=style)
    return table


def plain_lines(columns: Sequence[Column], width: int | None) -> list[str]:
    """Renders a table as plain text lines, truncated to `width` characters.

    >>> name = Column(title="name", cells=["a", "agent"], rank=0, justify="left")
    >>> plain_lines([name, Column(title="power", cells=["1 W", "20 W"], rank=1)], None)
    ['name   power', 'a        1 W', 'agent   20 W']
    """
    visible = list(columns) if width is None else fit_columns(columns, width)
    texts = [
        [cell.ljust(size) if c.justify == "left" else cell.rjust(size) for cell in cells]
        for c in visible
        for cells, size in [([c.title, *c.cells], c.width)]
    ]
    return [(" " * GAP).join(row).rstrip()[:width] for row in zip(*texts, strict=True)]


def short_name(name: str, width: int = NAME_WIDTH_MAX) -> str:
    """Truncates a long name in the middle to preserve any numeric suffix.

    >>> short_name("a-very-long-name-of-a-process-12", 12)
    'a-ver…ess-12'
    >>> short_name("job@0123456789abcdef")  # Subcommands accept an abbreviated grant ID.
    'job@01234567'
    """
    name = re.sub(r"(@[0-9a-f]{8})[0-9a-f]{8}$", r"\1", name)
    if len(name) <= width:
        return name
    head = (width - 1) // 2
    return f"{name[:head]}…{name[head + 1 - width :]}"
