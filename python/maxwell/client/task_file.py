"""Reads the rows of a task file: CSV, JSON Lines or plain lines."""

from __future__ import annotations

import csv
import errno
import json
import re
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias, cast

import msgspec

from maxwell.config.tasks import LIST_BYTES_MAX, ROW_BYTES_MAX, VALUE_BYTES_MAX
from maxwell.config.text_file import decode_text
from maxwell.errors import ConfigError
from maxwell.util.user_file_io import read_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

TEXT_COLUMN: Final = "task"
_Format: TypeAlias = Literal["table", "json", "text"]
_FORMATS: Final[dict[str, _Format]] = {
    ".csv": "table", ".tsv": "table", ".jsonl": "json", ".ndjson": "json", ".json": "json",
}  # fmt: skip
_SIGNATURES: Final = {
    b"PK\x03\x04": "a spreadsheet (.xlsx or .ods) or a ZIP archive",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"\x1f\x8b": "compressed with gzip",
    b"PAR1\x15": "a Parquet file",
}
_LINE: Final = re.compile(r"[^\n]*\n|[^\n]+")
_FILLED_LINE: Final = re.compile(r"\S[^\n]*")
_LINE_LENGTH_MAX: Final = 8 * ROW_BYTES_MAX
"""Leaves room for the escapes of the largest row."""
_SEPARATOR_LINE: Final = re.compile(r'(?i)"?sep=([^\n"\w])"?[,;\t]*\n')
_QUOTED: Final = re.compile(r'"[^"]*"')
_SAMPLE_LENGTH: Final = 1 << 16
_QUOTE_HINT: Final = (
    "the first row names the columns; put a value with a separator, a quote or a line break in "
    'double quotes, and write each quote in it as ""'
)


class Row(NamedTuple):
    """The names of the columns, or the values of a task."""

    place: str
    """Where it is, such as `tasks.csv:3`."""
    values: list[str]


def task_error(place: str, text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(f"{place}: {text}", code="MX1006", hint=hint)


def file_name(path: str) -> str:
    return "standard input" if path == "-" else path


def read_rows(
    path: str, is_used: Callable[[str], bool], on_warning: Callable[[str], None]
) -> Iterator[Row]:
    """Reads a file, or standard input for `-`, and returns its header followed by its tasks.

    Args:
        path: the file, whose suffix selects the format.
        is_used: whether the job names a column, which selects the format of other files.
        on_warning: called if the format is in doubt.

    Raises:
        ConfigError: MX1002 if the file is not readable text, MX1006 if a line is invalid.
    """
    name, suffix = file_name(path), Path(path).suffix.lower()
    text = _read_text(path).removesuffix("\x1a")  # DOS's end-of-file mark.
    kind = _FORMATS.get(suffix) or _detect_format(text[:_LINE_LENGTH_MAX], suffix, is_used)
    if kind == "table":
        return _table_rows(text, name, "\t" if suffix == ".tsv" else ",")
    if kind == "json":
        return object_rows((at, _read_object(at, line)) for at, line in _lines(text, name))
    from maxwell.inference.prompt_file_formats import describe_structure

    if structure := describe_structure(text[:_SAMPLE_LENGTH], ""):
        on_warning(
            f"{name} looks like {structure}, but each line is read as one {{{TEXT_COLUMN}}}; "
            "to read columns, use a .csv or .jsonl file"
        )
    rows = (Row(place, [line]) for place, line in _lines(text, name))
    return chain([Row(name, [TEXT_COLUMN])], rows)


def object_rows(objects: Iterable[tuple[str, Mapping[str, str]]]) -> Iterator[Row]:
    """Yields the keys of the first object as a header, and then the values of each object."""
    first: Mapping[str, str] | None = None
    for place, values in objects:
        if first is None:
            first = dict(values)
            yield Row(place, list(first))
        if values.keys() != first.keys():
            key = min(values.keys() ^ first.keys())
            problem = "is missing" if key in first else "is missing from the first task"
            raise task_error(
                place, f"the key {key[:80]!r} {problem}", "give every task the same keys"
            )
        yield Row(place, [values[key] for key in first])


def _read_text(path: str) -> str:
    name = file_name(path)
    try:
        data = read_stream(Path("/dev/stdin" if path == "-" else path), LIST_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"failed to read tasks from {name}: {error.strerror or error}",
            code="MX1002",
            hint="split the list, or pass the names of files instead of their content"
            if error.errno == errno.EFBIG
            else "specify a CSV, JSON Lines or text file, such as tasks.csv",
        ) from error
    for signature, kind in _SIGNATURES.items():
        if data.startswith(signature):
            raise ConfigError(
                f"{name} is {kind}, not text",
                code="MX1002",
                hint='save it as CSV; in Excel, choose "CSV UTF-8"',
            )
    return decode_text(data, name=name)


def _detect_format(text: str, suffix: str, is_used: Callable[[str], bool]) -> _Format:
    """Chooses columns over plain lines if the job names a column of the first line."""
    if _SEPARATOR_LINE.match(text):
        return "table"
    found = _FILLED_LINE.search(text)
    first = found[0] if found else ""
    try:
        keys = _read_object("", first)
    except ConfigError:
        cells = [cell.strip('"') for cell in first[:_SAMPLE_LENGTH].split(_separator(first, ","))]
        is_prose = any(cell.startswith(" ") for cell in cells)
        names = {cell.strip() for cell in cells} - {"", TEXT_COLUMN if is_prose else ""}
        return "table" if any(map(is_used, names)) else "text"
    is_whole = suffix == ".txt" or is_used(TEXT_COLUMN)
    return "text" if is_whole and not any(map(is_used, keys)) else "json"


def _lines(text: str, name: str) -> Iterator[tuple[str, str]]:
    """Yields the place and the stripped text of each line that is not blank."""
    number, offset = 1, 0
    for found in _FILLED_LINE.finditer(text):
        number += text.count("\n", offset, found.start())
        offset = found.end()
        if line := found[0].lstrip("\ufeff").strip():  # `cat` leaves each file's byte order mark.
            yield f"{name}:{number}", line


def _read_object(place: str, line: str) -> dict[str, str]:
    """Returns the strings of a JSON object, and the exact text of its other values."""
    if not line.startswith("{"):
        found = "an array" if line.startswith("[") else repr(line[:40])
        hint = "write one object on each line; `jq -c '.[]'` converts an array"
        raise task_error(place, f"expected a JSON object, found {found}", hint)
    _check_length(place, line)
    try:
        texts = msgspec.json.decode(line, type=dict[str, msgspec.Raw])
        # Only the standard library reports duplicate keys, and only msgspec keeps a value's text.
        pairs = json.loads(line, object_pairs_hook=list, parse_int=len, parse_float=len)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        hint = "write one complete object on each line; `jq -c .` converts other layouts"
        raise task_error(place, f"invalid JSON: {error}", hint) from error
    values: dict[str, str] = {}
    for key, value in cast("list[tuple[str, object]]", pairs):
        if key in values:
            raise task_error(place, f"duplicate key {key[:80]!r}")
        values[key] = value if isinstance(value, str) else bytes(texts[key]).decode()
    return values


def _check_length(place: str, line: str) -> None:
    if len(line) > _LINE_LENGTH_MAX:
        raise task_error(place, f"the task exceeds {ROW_BYTES_MAX >> 10} KiB")


def _separator(header: str, default: str) -> str:
    return max((default, "\t", ";", ","), key=_QUOTED.sub("", header).count)


def _table_rows(text: str, name: str, default_separator: str) -> Iterator[Row]:
    records = _records(text, name, default_separator)
    if (header := next(records, None)) is None:
        return
    names = [cell.strip() for cell in header.values]
    named = [index for index, cell in enumerate(names) if cell]
    yield Row(header.place, [names[index] for index in named])
    for place, cells in records:
        # pandas and R write row numbers in a first column without a name.
        has_extra = len(cells) > len(named) and any(
            cell.strip() and not (index < len(names) and names[index])
            for index, cell in enumerate(cells[1:], start=1)
        )
        if has_extra:
            problem = f"a value is in a column that has no name in {header.place}"
            raise task_error(place, problem, _QUOTE_HINT)
        if len(cells) <= named[-1]:
            problem = f"expected {named[-1] + 1} values, found {len(cells)}"
            raise task_error(place, problem, _QUOTE_HINT)
        if len(named) > 1 and [cell.lstrip("\ufeff") for cell in cells] == header.values:
            raise task_error(place, "the header is repeated", "remove this line")
        yield Row(place, [cells[index] for index in named])


def _records(text: str, name: str, default_separator: str) -> Iterator[Row]:
    """Yields the CSV records that have a value."""
    declared = _SEPARATOR_LINE.match(text)
    start, skipped = (declared.end(), 1) if declared else (0, 0)
    found = re.compile(r"(?m)^[^\n]*?[^\s,;][^\n]*").search(text, start, _LINE_LENGTH_MAX)
    header = found[0] if found else ""
    separator = declared[1] if declared else _separator(header, default_separator)
    is_spaced = 0 < header.count(f"{separator} ") == header.count(separator)
    place = f"{name}:{skipped + 1}"

    def lines() -> Iterator[str]:
        for line in _LINE.finditer(text, start):
            _check_length(place, line[0])
            yield line[0]

    reader = csv.reader(lines(), delimiter=separator, skipinitialspace=is_spaced, strict=True)
    try:
        for cells in reader:
            if "".join(cells).strip():
                yield Row(place, cells)
            place = f"{name}:{skipped + reader.line_num + 1}"
    except csv.Error as error:
        problem = "a quoted value is not closed, or has text after its closing quote"
        if "field limit" in str(error):
            problem = f"a value exceeds {VALUE_BYTES_MAX >> 10} KiB, or its quote is not closed"
        raise task_error(place, problem, _QUOTE_HINT) from error
