"""Exports per-process costs and earnings as `processes.csv`.

Columns match the process fields of `report.json`. Values are integers with the unit in the column
name, so they do not depend on the locale's decimal separator. Text that a spreadsheet would
evaluate as a formula is prefixed with an apostrophe.
"""

from __future__ import annotations

import csv
import io
import re
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.records.run_directory import CSV_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.records.run_metrics import ProcessRecord, RunRecord

_FORMULA: Final = ("=", "+", "-", "@", "\t", "\r", "\n", "＝", "＋", "－", "＠")
_NUMBER: Final = re.compile(r"-([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?")


def processes_csv(record: RunRecord) -> bytes:
    """Returns the contents of `processes.csv`, encoded as UTF-8 with a BOM."""
    rows = [_row(process) for process in record.processes]
    names = dict.fromkeys((*CSV_COLUMNS, *(name for row in rows for name in row)))
    return spreadsheet_csv(names, (map(row.get, names) for row in rows))


def spreadsheet_csv(columns: Iterable[str], rows: Iterable[Iterable[object]]) -> bytes:
    """Encodes a table without formulas. The BOM makes spreadsheets read it as UTF-8."""
    return csv_lines([columns, *rows]).encode("utf-8-sig")


def struct_csv(kind: type[msgspec.Struct], items: Iterable[msgspec.Struct]) -> Iterator[bytes]:
    """Yields a header and a line per item. A nested value is one cell of JSON."""

    def cell(value: object) -> object:
        if value is None or value is msgspec.UNSET:
            return ""
        return value if isinstance(value, str) else msgspec.json.encode(value).decode()

    yield spreadsheet_csv(kind.__struct_fields__, [])
    for item in items:
        yield csv_lines([map(cell, msgspec.structs.astuple(item))]).encode()


def csv_lines(rows: Iterable[Iterable[object]]) -> str:
    """Formats rows as CSV without formulas."""
    buffer = io.StringIO(newline="")
    csv.writer(buffer).writerows(
        [escape_formula(cell) if isinstance(cell, str) else cell for cell in row] for row in rows
    )
    return buffer.getvalue()


def _row(process: ProcessRecord) -> dict[str, object]:
    """Returns a process's scalar fields; nested fields appear only in the report."""
    plain = cast("dict[str, object]", msgspec.to_builtins(process))
    plain["lived_ms"] = (process.died_ns - process.born_ns) // 1_000_000
    plain["unsupported_calls"] = " ".join(process.unsupported_calls)
    del plain["prior"]  # only a daemon restarts processes
    del plain["preload_bill"]  # or runs batches
    del plain["gpu"]
    if process.gpu is not None:
        plain["gpu_uj"] = process.gpu_uj
    if plain.pop("has_soft_limit"):  # It comes last, so that the other columns keep their places.
        plain["has_soft_limit"] = True
    return {
        name: value
        for name, value in plain.items()
        if value is None or isinstance(value, str | int | float)
    }


def escape_formula(text: str) -> str:
    """Escapes text so that spreadsheets do not evaluate it as a formula.

    >>> [*map(escape_formula, ["=1+1", "leech", "", "-5", "-5+3"])]
    ["'=1+1", 'leech', '', '-5', "'-5+3"]
    """
    return f"'{text}" if text.startswith(_FORMULA) and not _NUMBER.fullmatch(text) else text
