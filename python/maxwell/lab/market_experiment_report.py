"""The result format of market experiments: a table, conclusions and limitations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell.records.json_integers import JsonValue

SCHEMA: Final = "maxwell.lab.finding/1"


class Column(msgspec.Struct, frozen=True):
    """A metric column in a result table."""

    title: str
    form: str = ".2f"
    """Python format specification for the column's values."""
    drawn: bool = False
    """Whether the column appears in the bar chart."""


class Row(msgspec.Struct, frozen=True):
    """The results of one experimental case."""

    name: str
    figures: tuple[float | None, ...]
    """Values in column order; None if not applicable."""
    intervals: tuple[tuple[float, float] | None, ...] = ()
    """The 95 % confidence interval of each value, if the experiment has any."""

    def interval(self, column: int) -> tuple[float, float] | None:
        return self.intervals[column] if self.intervals else None


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """An experiment's result."""

    experiment: str
    columns: tuple[Column, ...]
    rows: tuple[Row, ...]
    says: tuple[str, ...]
    """Conclusions drawn from the table."""
    limits: tuple[str, ...]
    """Limitations of the experiment."""
    version: str = __version__

    def cells(self) -> list[tuple[str, ...]]:
        """Returns the table rows as formatted strings."""
        return [
            (
                row.name,
                *(
                    format_figure(row.figures[number], column.form, row.interval(number))
                    for number, column in enumerate(self.columns)
                ),
            )
            for row in self.rows
        ]

    def to_json(self) -> dict[str, JsonValue]:
        """Returns the `--json` output, with values in the table's units."""
        intervals: dict[str, JsonValue] = {
            row.name: [None if bounds is None else [*bounds] for bounds in row.intervals]
            for row in self.rows
            if row.intervals
        }
        return {
            "schema": SCHEMA,
            "version": self.version,
            "experiment": self.experiment,
            "columns": [column.title for column in self.columns],
            "rows": {row.name: list(row.figures) for row in self.rows},
            **({"intervals": intervals} if intervals else {}),
            "says": list(self.says),
            "limits": list(self.limits),
        }

    def markdown(self) -> str:
        """Renders the table, conclusions and limitations as Markdown."""
        titles = ("", *(column.title for column in self.columns))
        lines = [titles, ("---", *("---:" for _ in self.columns)), *self.cells()]
        table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
        says = "".join(f"- {text}\n" for text in self.says)
        limits = "".join(f"- {text}\n" for text in self.limits)
        return f"{table}\n{says}\nLimits:\n\n{limits}"


def format_figure(
    value: float | None, form: str, interval: tuple[float, float] | None = None
) -> str:
    """Formats a value with its confidence interval.

    >>> format_figure(2, ".1f", (1, 4))
    '2.0 (1.0–4.0)'
    """
    if value is None:
        return "–"
    bounds = "" if interval is None else f" ({interval[0]:{form}}–{interval[1]:{form}})"
    return f"{value:{form}}{bounds}"
