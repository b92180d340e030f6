"""Reads the rows of a task file: a table, Parquet, JSON or plain lines."""

from __future__ import annotations

import errno
import gzip
import io
import re
import zlib
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from maxwell.client.task_lists.json_layouts import check_layout
from maxwell.client.task_lists.json_values import array_items, read_object
from maxwell.client.task_lists.rows import (
    LINE_LENGTH_MAX,
    TEXT_COLUMN,
    Reading,
    Row,
    check_array_count,
    check_count,
    check_length,
    object_rows,
    size_error,
)
from maxwell.client.task_lists.tables import (
    SEPARATOR_LINE,
    find_separator,
    has_usual_name,
    table_rows,
    text_records,
)
from maxwell.client.task_lists.text import Text
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.tasks import LIST_BYTES_MAX
from maxwell.errors import ConfigError
from maxwell.util.user_file_io import read_stream

if TYPE_CHECKING:
    from collections.abc import Iterator

type _Format = Literal["table", "json", "text"]
_FORMATS: Final[dict[str, _Format]] = {
    ".csv": "table", ".tsv": "table", ".jsonl": "json", ".ndjson": "json", ".json": "json",
}  # fmt: skip
_ZIP_SIGNATURE: Final = b"PK\x03\x04"
_PARQUET_SIGNATURE: Final = b"PAR1\x15"
_GZIP_SIGNATURE: Final = b"\x1f\x8b"
_XLS_SIGNATURE: Final = b"\xd0\xcf\x11\xe0"
_FILLED_LINE: Final = re.compile(r"\S[^\n]*")
_TASK_LINE: Final = re.compile(r"[^\s\ufeff][^\n]*")
_TOO_MANY_STRINGS: Final = re.compile(
    rb'\s*\[(?:\s*"(?>[^"\\]++|\\.)*+"\s*,){%d}+\s*"' % BATCH_COUNT_MAX
)
"""The start of a JSON array of strings, `["a", "b", …`, with more items than a batch may have."""
_SAMPLE_LENGTH: Final = 1 << 16
_SAVE_HINT: Final = 'save it as UTF-8 text or .xlsx; in Excel, choose "CSV UTF-8"'


def file_name(path: str) -> str:
    return "standard input" if path == "-" else path


def read_rows(path: str, reading: Reading) -> Iterator[Row]:
    """Reads a file, or standard input for `-`, and returns its header followed by its tasks.

    Excel and Parquet are known by their first bytes. For other files the suffix selects the format,
    or else `_detect_format`. In the format `text`, each line is a task with the one column `task`.

    Raises:
        ConfigError: MX1002 if the file is not readable, MX1006 if a line is invalid.
    """
    name = file_name(path)
    suffix = Path(path.lower().removesuffix(".gz")).suffix
    data = _read_bytes(path)
    if data.startswith(_ZIP_SIGNATURE):
        from maxwell.client.task_lists.workbooks import workbook_records

        return table_rows(workbook_records(data, name, reading), reading)
    if data.startswith(_PARQUET_SIGNATURE):
        from maxwell.client.task_lists.parquet import parquet_rows

        return parquet_rows(data, name)
    if suffix in (".yaml", ".yml"):
        raise ConfigError(
            f"{name} is YAML, which is not a format of task lists",
            code="MX1002",
            hint="convert it to a JSON array of objects, for example with `yq -o json`; "
            "to run each line as a task, use the suffix .txt",
        )
    text = _decode(data, name)
    kind = _FORMATS.get(suffix) or _detect_format(
        text.open().read(LINE_LENGTH_MAX), suffix, reading
    )
    if kind == "table":
        return table_rows(text_records(text, name, suffix, reading), reading)
    check_layout(text, name, reading, is_json=kind == "json")
    is_array = kind == "json" and text.first_character == "["
    # Refuse too many tasks before the slow parse. A cheap upper bound guards each exact count.
    if is_array and _TOO_MANY_STRINGS.match(text.json()):
        raise size_error(name)
    if is_array and sum(block.count("{") for block in text.blocks()) > BATCH_COUNT_MAX:
        check_array_count(name, text.json())
    elif not is_array and text.line_breaks >= BATCH_COUNT_MAX:
        check_count(name, text.find_all(_TASK_LINE))
    if kind == "json":
        items = array_items(text.open(), name) if is_array else _lines(text, name)
        return object_rows(((at, read_object(at, item)) for at, item in items), reading)
    _check_lines(text.open().read(_SAMPLE_LENGTH), name, reading)
    rows = (Row(place, [line]) for place, line in _lines(text, name))
    return chain([Row(name, [TEXT_COLUMN])], rows)


def _check_lines(sample: str, name: str, reading: Reading) -> None:
    """Refuses lines that are clearly a table or part of a JSON value, and warns if they may be."""
    from maxwell.engine.inference.prompt_file_formats import describe_structure

    first, _, rest = (part.strip() for part in sample.lstrip().partition("\n"))
    may_be_closed = first.endswith("]") or len(sample) == _SAMPLE_LENGTH  # The `]` may be cut off.
    is_one_array = not rest and may_be_closed and re.match(r'\[\s*[{"]', first)
    if not (structure := "a JSON array" if is_one_array else describe_structure(sample, "")):
        return
    problem = f"{name} looks like {structure}, but each line is read as one {{{TEXT_COLUMN}}}"
    hint = "to read columns, use a .csv, .json or .jsonl file"
    is_open_json = first.startswith(("[", "{")) and first.endswith(("[", "{", ","))
    if reading.is_new and (is_one_array or is_open_json or has_usual_name(first)):
        hint += "; to run these lines as they are, put them in a JSON array of strings"
        raise ConfigError(problem, code="MX1006", hint=hint)
    reading.warn(f"{problem}; {hint}")


def _read_bytes(path: str) -> bytes:
    name = file_name(path)
    try:
        data = read_stream(Path("/dev/stdin" if path == "-" else path), LIST_BYTES_MAX)
    except OSError as error:
        hint = "specify a CSV, JSON, Parquet, Excel or text file, such as tasks.csv"
        if error.errno == errno.EFBIG:
            hint = "split the list, or pass the names of files instead of their content"
        message = f"failed to read tasks from {name}: {error.strerror or error}"
        raise ConfigError(message, code="MX1002", hint=hint) from error
    if data.startswith(_GZIP_SIGNATURE):
        try:
            with gzip.open(io.BytesIO(data)) as stream:
                data = stream.read(LIST_BYTES_MAX + 1)
        except (OSError, EOFError, zlib.error) as error:
            raise ConfigError(f"{name} is a damaged gzip file: {error}", code="MX1002") from error
        if len(data) > LIST_BYTES_MAX:
            raise size_error(name)
    return data


def _decode(data: bytes, name: str) -> Text:
    if data.startswith(_XLS_SIGNATURE):
        message = f"{name} is an .xls or encrypted workbook, not text"
        raise ConfigError(message, code="MX1002", hint=_SAVE_HINT)
    try:
        return Text(data, name)
    except ConfigError as error:
        hint = f"the file does not state its encoding, so {_SAVE_HINT}"
        raise ConfigError(error.message, code="MX1002", hint=hint) from error


def _detect_format(text: str, suffix: str, reading: Reading) -> _Format:
    """Chooses columns over plain lines if the job names a column of the first line.

    Otherwise, lines of JSON objects are still JSON, unless the file is .txt or the job uses {task}.
    """

    def is_used(column: str) -> bool:
        is_text_column = column.lower() == TEXT_COLUMN  # A line of text may read "Task".
        return reading.is_used_exactly(column) if is_text_column else reading.is_used(column)

    if SEPARATOR_LINE.match(text):
        return "table"
    found = _FILLED_LINE.search(text)
    first = found[0] if found else ""
    keys: dict[str, str] | None = None
    with suppress(ConfigError, StopIteration):
        if first.startswith("{"):
            keys = read_object("", first)
        elif first.startswith("["):
            _, item = next(array_items(io.StringIO(text), ""))
            is_named = item.startswith("{") and any(map(is_used, read_object("", item)))
            return "json" if is_named or first.rstrip() == "[" else "text"
    if keys is None:
        return "table" if any(map(is_used, _possible_columns(first))) else "text"
    if any(map(is_used, keys)):
        return "json"
    wants_whole_lines = suffix == ".txt" or is_used(TEXT_COLUMN)
    return "text" if wants_whole_lines else "json"


def _possible_columns(line: str) -> set[str]:
    """Returns the columns that a line would name if it were the header of a table."""
    separator = find_separator(line, ",")
    cells = [cell.strip('"') for cell in line[:_SAMPLE_LENGTH].split(separator)]
    names = {cell.strip() for cell in cells} - {""}
    is_prose = any(cell.startswith(" ") for cell in cells)
    if is_prose:
        names.discard(TEXT_COLUMN)
    return names


def _lines(text: Text, name: str) -> Iterator[tuple[str, str]]:
    """Yields the place and the stripped text of each line that is not blank."""
    number = 1
    for block in text.blocks():
        offset = 0
        for found in _FILLED_LINE.finditer(block):
            number += block.count("\n", offset, found.start())
            offset = found.end()
            if line := found[0].lstrip("\ufeff").strip():  # `cat` leaves each byte order mark.
                yield f"{name}:{number}", line
        number += block.count("\n", offset)
        check_length(f"{name}:{number}", len(block.rpartition("\n")[2]))  # It may have been cut.
