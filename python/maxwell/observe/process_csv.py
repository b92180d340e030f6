"""`processes.csv`: what each process of a run cost and earned, one a row, for a spreadsheet.

The columns are those of a process in `report.json`. Figures are whole numbers with the unit in
their name, which no language's decimal comma changes. Names and reasons stay text: a cell that a
spreadsheet would take for a formula begins with an apostrophe.
"""

from __future__ import annotations

import csv
import io
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.records.run_directory import CSV_COLUMNS

if TYPE_CHECKING:
    from maxwell.records.run import ProcessRecord, RunRecord

_FORMULA: Final = ("=", "+", "-", "@", "\t", "\r", "\n", "＝", "＋", "－", "＠")


def sheet(record: RunRecord) -> bytes:
    """Returns the file's content."""
    rows = [_row(process) for process in record.processes]
    names = dict.fromkeys((*CSV_COLUMNS, *(name for row in rows for name in row)))
    buffer = io.StringIO(newline="")
    writer = csv.DictWriter(buffer, names, restval="")
    writer.writeheader()
    writer.writerows(rows)
    return buffer.getvalue().encode("utf-8-sig")


def _row(process: ProcessRecord) -> dict[str, object]:
    """Returns a process's scalar fields; nested fields appear only in the report."""
    plain = cast("dict[str, object]", msgspec.to_builtins(process))
    plain["lived_ms"] = (process.died_ns - process.born_ns) // 1_000_000
    plain["unsupported_calls"] = " ".join(process.unsupported_calls)
    del plain["prior"]  # only a node restarts processes
    return {
        name: escape_formula(value) if isinstance(value, str) else value
        for name, value in plain.items()
        if value is None or isinstance(value, str | int | float)
    }


def escape_formula(text: str) -> str:
    """Escapes text so that spreadsheets do not evaluate it as a formula.

    >>> escape_formula("=1+1"), escape_formula("leech"), escape_formula("")
    ("'=1+1", 'leech', '')
    """
    return f"'{text}" if text.startswith(_FORMULA) else text
