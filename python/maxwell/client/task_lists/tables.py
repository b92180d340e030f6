"""Reads tasks from a table whose first row names the columns.

`text_records` splits CSV or TSV into *records*, which span several lines if a quoted value does.
`table_rows` turns those, or a workbook's, into tasks. It refuses tables that would run wrongly,
such as one with a title above its header, without a header, or with the header twice.
"""

from __future__ import annotations

import csv
import re
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.rows import (
    LINE_LENGTH_MAX,
    Reading,
    Row,
    check_count,
    check_length,
    task_error,
)
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.tasks import COLUMNS_MAX, VALUE_BYTES_MAX, check_columns

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from maxwell.client.task_lists.text import Text

SEPARATOR_LINE: Final = re.compile(r'(?i)"?sep=([^\n"\w])"?[,;\t]*\n')
_LINE: Final = re.compile(r"[^\n]+\n*|\n+")
"""Includes the empty lines that follow, so that millions of them take no time."""
_LINE_WITH_VALUE: Final = re.compile(r"(?m)^[^\n]*?[^\s,;][^\n]*")
_QUOTED: Final = re.compile(r'"[^"]*"')
_QUOTE_HINT: Final = (
    "the first row names the columns, so remove any title above it; put a value with a separator, "
    'a quote or a line break in double quotes, and write each quote in it as ""'
)
_SAMPLE_DIVISOR: Final = 100
_SAMPLE_RECORDS: Final = BATCH_COUNT_MAX // _SAMPLE_DIVISOR // 2
_TITLE_ROWS_MAX: Final = 5
_TASK: Final = re.compile(r".*[.?!\u3002\uff01\uff1f]|\S+( \S+){3,}|\d[\d./-]*")
"""A sentence, four or more words, or a number, none of which is likely to name a lone column."""
_USUAL_NAMES: Final = frozenset({
    "id", "task_id", "instance_id", "task", "prompt", "question", "problem_statement", "answer",
})  # fmt: skip


def find_separator(header: str, default: str) -> str:
    return max((default, "\t", ";", ","), key=_QUOTED.sub("", header).count)


def has_usual_name(line: str) -> bool:
    """Returns whether a line has a cell that commonly names a column of tasks."""
    cells = line.split(find_separator(line, ","))
    return not _USUAL_NAMES.isdisjoint(cell.strip(' "').lower() for cell in cells)


def table_rows(records: Iterator[Row], reading: Reading) -> Iterator[Row]:
    """Yields the header and the tasks of a table, without its unnamed columns."""
    if (header := next(records, None)) is None:
        return
    names = [cell.strip() for cell in header.values]
    names = [name if name.isprintable() else " ".join(name.split()) for name in names]
    columns = list(filter(None, names))
    if len(columns) > COLUMNS_MAX:  # Before further rows of that width are in memory.
        check_columns(columns, header.place)
    named = [index for index, name in enumerate(names) if name]
    top = list(islice(records, _TITLE_ROWS_MAX))
    _check_title(header, top, reading)
    is_lone_task = len(columns) == 1 and _TASK.fullmatch(columns[0])
    if is_lone_task and reading.is_new and not reading.is_used(columns[0]):
        raise task_error(
            header.place,
            f"{columns[0][:80]!r} looks like a task, but would name the column and not run",
            "add a header such as `task`; a list without a header needs the suffix .txt",
        )
    yield Row(header.place, _number_duplicates(header.place, columns, reading))
    for place, cells in chain(top, records):
        width = named[-1] + 1
        is_every_cell_named = len(named) == width and len(cells) <= width
        if not is_every_cell_named and _has_unnamed_value(cells, names):
            problem = f"a value is in a column that has no name in {header.place}"
            raise task_error(place, problem, _QUOTE_HINT)
        if len(cells) < width:
            if len(cells) == 1:  # It may be a note, or the rest of the previous value.
                raise task_error(place, f"expected {width} values, found 1", _QUOTE_HINT)
            reading.allow_missing(place, filter(None, names[len(cells) :]))
            cells.extend([""] * (len(names) - len(cells)))
        if len(named) > 1 and [cells[0].lstrip("\ufeff"), *cells[1:]] == header.values:
            raise task_error(place, "the header is repeated", "remove this line")
        yield Row(place, cells if len(cells) == len(named) else [cells[index] for index in named])


def _has_unnamed_value(cells: list[str], names: list[str]) -> bool:
    """Ignores the first column, in which pandas and R write row numbers without a name."""
    for index, cell in enumerate(cells[1:], start=1):
        has_name = index < len(names) and names[index] != ""
        if cell.strip() and not has_name:
            return True
    return False


def _check_title(header: Row, top: list[Row], reading: Reading) -> None:
    """Raises `ConfigError` if a later row names the columns, and the first does not seem to."""
    names = [cell.strip() for cell in header.values[:COLUMNS_MAX]]
    if any(reading.is_used(name) or name.lower() in _USUAL_NAMES for name in names):
        return
    for place, values in top:
        cells = {cell.strip() for cell in values[:COLUMNS_MAX]}.difference(reading.provided)
        usual_names = _USUAL_NAMES & {cell.lower() for cell in cells}
        if any(map(reading.is_used, cells)) or len(usual_names) > 1:
            raise task_error(
                header.place,
                f"{' '.join(names).strip()[:80]!r} looks like a title above the header in {place}",
                "remove the title; if it is the header, use one of its columns in the command",
            )


def _number_duplicates(place: str, names: list[str], reading: Reading) -> list[str]:
    """Renames columns `x`, `x` to `x_1`, `x_2`. If the job uses `x`, they stay, and are refused."""
    for name in names[:COLUMNS_MAX]:
        count = names.count(name)
        if count > 1 and not reading.is_used(name):
            reading.warn(f"{place}: {count} columns are named {name[:80]!r}, so they are numbered")
            numbers = iter(range(1, count + 1))
            names = [f"{one}_{next(numbers)}" if one == name else one for one in names]
    return names


def _declaration_and_header(text: Text) -> tuple[str, str]:
    """Returns the separator that the first line declares and the header; either may be empty."""
    head = text.open().read(LINE_LENGTH_MAX)
    declared = SEPARATOR_LINE.match(head)
    found = _LINE_WITH_VALUE.search(head, declared.end() if declared else 0)
    return declared[1] if declared else "", found[0] if found else ""


def text_records(text: Text, name: str, suffix: str, reading: Reading) -> Iterator[Row]:
    """Yields the CSV or TSV records that have a value.

    A first line such as `sep=;` declares the separator. A TSV file is *plain* if its quotes are
    ordinary characters, which is assumed only if it cannot be parsed otherwise. Stray quotes can
    also parse, and merge rows: `_check_joined` reports the first record whose lines look like rows.
    """
    declared, header = _declaration_and_header(text)
    skipped = list(islice(text.find_all(_LINE), 1 if declared else 0))
    number = 1 + "".join(skipped).count("\n")
    default = "\t" if suffix == ".tsv" else ","
    separator = declared or find_separator(header, default)
    separators = header.count(separator)
    is_padded = separators > 0 and header.count(f"{separator} ") == separators  # As in `a, b`.
    is_tsv = separator == "\t" and suffix != ".csv" and not declared
    may_be_plain = is_tsv and any('"' in block for block in text.blocks())
    tabs = header.count("\t")
    place = f"{name}:{number}"
    pending: list[str] = []  # The lines of the record that is being read.

    def lines() -> Iterator[str]:
        length = 0
        for line in islice(text.find_all(_LINE), len(skipped), None):
            length = len(line.rstrip("\n")) + (length if pending else 0)
            check_length(place, length)
            pending.append(line)
            yield line

    read = partial(
        csv.reader,
        delimiter=separator,
        skipinitialspace=is_padded,
        quoting=csv.QUOTE_NONE if may_be_plain and _is_plain(text, tabs) else csv.QUOTE_MINIMAL,
        strict=True,
    )
    try:
        # Refuse too many tasks early, with a quick pass that only counts the records.
        if text.line_breaks > BATCH_COUNT_MAX and _starts_with_short_records(text, read):
            with suppress(csv.Error):  # It is reported below, with its line.
                records = read(islice(text.find_all(_LINE), len(skipped), None))
                check_count(name, islice(filter(str.strip, map("".join, records)), 1, None))
        for cells in read(lines()):
            spans_lines = may_be_plain and len(pending) > 1
            if spans_lines and all(one.count("\t") == tabs and one[0] != "\t" for one in pending):
                may_be_plain = False
                _check_joined(place, len(pending), reading, has_tabs=tabs > 0)
            if "".join(cells).strip():
                yield Row(place, cells)
            number += "".join(pending).count("\n")
            place = f"{name}:{number}"
            pending.clear()
    except csv.Error as error:
        problem = "a quoted value is not closed, or has text after its closing quote"
        if "field limit" in str(error):
            problem = f"a value exceeds {VALUE_BYTES_MAX >> 10} KiB, or its quote is not closed"
        raise task_error(place, problem, _QUOTE_HINT) from error


def _check_joined(place: str, count: int, reading: Reading, *, has_tabs: bool) -> None:
    """Refuses quotes around lines that each look like a row, or warns if there is one column."""
    problem = f"quotes join {count} lines into one task"
    hint = 'for several tasks, put the value in double quotes, and write each quote in it as ""'
    if has_tabs and reading.is_new:
        raise task_error(place, problem, f"{hint}; for one, use the suffix .csv")
    reading.warn(f"{place}: {problem}; {hint}")


def _starts_with_short_records(
    text: Text, read: Callable[[Iterable[str]], Iterator[list[str]]]
) -> bool:
    """Returns whether the first 1 % of a file suggests at least half the most records allowed."""
    sample = text.open().read(text.length // _SAMPLE_DIVISOR)
    count = 0
    with suppress(csv.Error):  # The sample may end inside quotes.
        for _ in islice(read(line[0] for line in _LINE.finditer(sample)), _SAMPLE_RECORDS):
            count += 1
    return count == _SAMPLE_RECORDS


def _is_plain(text: Text, tabs: int) -> bool:
    """Returns whether a TSV file is a table only if its quotes are ordinary characters."""
    try:
        records = csv.reader(text.find_all(_LINE), delimiter="\t", strict=True)
        for _ in islice(records, BATCH_COUNT_MAX + 1):
            pass
    except csv.Error:
        first = islice(text.find_all(_LINE), BATCH_COUNT_MAX + 1)
        return all(line.count("\t") == tabs or line.isspace() for line in first)
    return False
