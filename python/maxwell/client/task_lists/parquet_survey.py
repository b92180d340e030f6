"""Measures a Parquet file in a process with little memory, before the file becomes tasks.

Compression, dictionaries, run lengths and shared prefixes let a few hundred bytes stand for
gigabytes, and the footer need not say so. pyarrow has no limit of its own, and aborts on some
damage. The process reads the file from stdin, and prints a `Survey` as JSON.

A file consists of row *groups*, which store their values in *pages*. The *footer* states the size
of each group's pages. `survey` first refuses a file whose footer shows an excess. It then raises
the memory limit enough for one group's pages, and decodes a *slice* of rows at a time. Sizes are
lower bounds, so "fits" is not final. Running out of memory even at 4 rows means a "large row".
"""

# ruff: noqa: ANN401 - pyarrow has no type information

from __future__ import annotations

import json
import re
import resource
import sys
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_MEMORY_BYTES: Final = 160 << 20
"""The memory limit of the process: over twenty times a slice of the largest rows."""
_PAGE_COPIES: Final = 2
"""A page is in memory both decompressed and decoded. A dictionary type adds a third copy."""
_SLICE_ROWS: Final = (1_024, 64, 4)
"""The numbers of rows to decode at once. The next one is tried if a slice is too large."""
_SEPARATOR_BYTES: Final = 3
"""The least that a value adds to a list as JSON: its quotes and a comma, or a digit and `, `."""
_FLOAT_EXCESS_BYTES: Final = 4
"""Taken off a float's text: 1 that `_SEPARATOR_BYTES` has, and 3 for `0.000001` versus `1e-06`."""
_VALUE_OVERHEAD_BYTES: Final = 64
"""Covers a string's length, index and levels, and the header of a page that has only that value."""
_OUT_OF_MEMORY: Final = re.compile(r"bad_alloc|[Oo]ut of memory|alloc of size")


class Limits(NamedTuple):
    """The limits of a task list. They are arguments, so that the process imports little."""

    rows: int
    columns: int
    list_bytes: int
    row_bytes: int


class Survey(NamedTuple):
    """Whether a file may be within the limits, and how many rows can be decoded at once if so."""

    finding: Literal["fits", "large list", "large row", "many columns", "damaged"]
    slice_rows: int = 0
    damage: str = ""
    columns: int = 0


def open_file(data: bytes) -> Any:
    """Opens a file so that a column of a dictionary type yields plain values, if it can.

    Otherwise, pyarrow copies the whole dictionary into each slice.
    """
    arrow: Any = import_module("pyarrow")
    parquet: Any = import_module("pyarrow.parquet")
    file = parquet.ParquetFile(arrow.BufferReader(data), pre_buffer=False)
    fields = [
        field.with_type(field.type.value_type) if arrow.types.is_dictionary(field.type) else field
        for field in file.schema_arrow
    ]
    if fields == list(file.schema_arrow):
        return file
    footer = arrow.BufferOutputStream()
    try:
        parquet.ParquetWriter(footer, arrow.schema(fields)).close()
        metadata = parquet.read_metadata(arrow.BufferReader(footer.getvalue()))
        metadata.append_row_groups(file.metadata)
    except RuntimeError:  # The file's writer has stored some column in another way.
        return file
    return parquet.ParquetFile(arrow.BufferReader(data), metadata=metadata, pre_buffer=False)


def survey(data: bytes, limits: Limits, allow_pages: Callable[[int], None]) -> Survey:
    """Decodes a file without making Python objects of its values.

    `allow_pages` gets the memory that the pages of a valid list may need.
    """
    arrow: Any = import_module("pyarrow")
    try:
        file = open_file(data)
        groups = [file.metadata.row_group(n) for n in range(file.metadata.num_row_groups)]
        if finding := _judge_footer(file, groups, limits):
            return finding
        group_bytes = max((group.total_byte_size for group in groups), default=0)
        has_dictionary_type = any("dictionary<" in str(field.type) for field in file.schema_arrow)
        allow_pages((_PAGE_COPIES + has_dictionary_type) * min(group_bytes, limits.list_bytes))
        row_bytes = sum(group.total_byte_size for group in groups) // (file.metadata.num_rows or 1)
        found = _measure_rows(arrow, file, limits, row_bytes)
        # A group above the list's limit can exhaust the memory by itself, even with small rows.
        is_large = found.finding == "large row" and group_bytes > limits.list_bytes
        return Survey("large list") if is_large else found
    except (MemoryError, OSError, ValueError, RecursionError, arrow.ArrowException) as error:
        return Survey("large row") if _lacks_memory(error) else Survey("damaged", 0, str(error))


def _lacks_memory(error: Exception) -> bool:
    return isinstance(error, MemoryError) or _OUT_OF_MEMORY.search(str(error)) is not None


def _judge_footer(file: Any, groups: list[Any], limits: Limits) -> Survey | None:
    """Returns a finding if the footer alone shows an excess, and None if rows must be decoded."""
    rows = file.metadata.num_rows
    if len(file.schema_arrow) > limits.columns:
        return Survey("many columns", columns=len(file.schema_arrow))
    if rows > limits.rows or rows * len(file.schema_arrow) * _SEPARATOR_BYTES > limits.list_bytes:
        return Survey("large list")
    # A value takes more room in a page than in a list only by its length field, or as a number.
    if sum(group.total_byte_size for group in groups) > 2 * limits.list_bytes:
        return Survey("large list")
    if any(group.total_byte_size > 4 * (group.num_rows + 1) * limits.row_bytes for group in groups):
        return Survey("large row")
    if any(field.type.num_fields for field in file.schema_arrow):
        return None  # A nested column has an unknown number of values.
    page_bytes = sum(group.total_byte_size for group in groups) * 9 // 10  # Less their headers.
    text_bytes = page_bytes - rows * len(file.schema_arrow) * _VALUE_OVERHEAD_BYTES
    if text_bytes > limits.list_bytes:
        return Survey("large list")
    return Survey("large row") if text_bytes > (rows + 1) * limits.row_bytes else None


def _measure_rows(arrow: Any, file: Any, limits: Limits, mean_row_bytes: int) -> Survey:
    """Sums the rows' sizes. After a slice that is too large, it continues with smaller slices."""
    slice_bytes_max = _SLICE_ROWS[-1] * limits.row_bytes
    columns = len(file.schema_arrow)
    measured_rows = measured_bytes = 0
    for slice_rows in _SLICE_ROWS:
        if slice_rows * min(mean_row_bytes, limits.row_bytes) > slice_bytes_max:
            continue
        try:
            for count, size in _slice_sizes(arrow, file, slice_rows, measured_rows):
                # A row's limit counts no separators between its columns.
                text_size = size - count * columns * _SEPARATOR_BYTES
                if text_size > count * limits.row_bytes:
                    return Survey("large row")
                if text_size > slice_bytes_max:
                    break
                measured_rows, measured_bytes = measured_rows + count, measured_bytes + size
                if measured_rows > limits.rows or measured_bytes > limits.list_bytes:
                    return Survey("large list")
            else:
                return Survey("fits", slice_rows)
        except (MemoryError, OSError, arrow.ArrowException) as error:
            if not _lacks_memory(error):
                raise
    return Survey("large row")


def _slice_sizes(arrow: Any, file: Any, slice_rows: int, start: int) -> Iterator[tuple[int, int]]:
    """Yields the rows and the least size of each slice after the first `start` rows."""
    position = 0
    for rows in file.iter_batches(slice_rows, use_threads=False):
        position += len(rows)
        if position > start:
            size = sum(_least_bytes(arrow, column) for column in rows.columns)
            yield min(len(rows), position - start), size


def _least_bytes(arrow: Any, array: Any) -> int:
    """Returns a lower bound on the size of an array's values as JSON."""
    compute: Any = import_module("pyarrow.compute")
    kind = array.type
    if isinstance(kind, arrow.BaseExtensionType):
        return _least_bytes(arrow, array.storage)
    if arrow.types.is_dictionary(kind):
        return _least_bytes(arrow, array.dictionary_decode())
    size = len(array) * _SEPARATOR_BYTES
    if arrow.types.is_struct(kind):
        present = array.drop_null()
        names_length = sum(len(field.name) for field in kind)
        fields_bytes = sum(_least_bytes(arrow, field) for field in present.flatten())
        return size + len(present) * names_length + fields_bytes
    if arrow.types.is_map(kind):
        return size + _least_bytes(arrow, array.keys) + _least_bytes(arrow, array.items)
    if arrow.types.is_nested(kind):
        return size + _least_bytes(arrow, array.flatten())
    if "string" in str(kind) or "binary" in str(kind):
        return size + (compute.binary_length(array.cast("large_binary")).sum().as_py() or 0)
    is_long_integer = arrow.types.is_integer(kind) and (compute.max(array).as_py() or 0) > 9
    if is_long_integer or arrow.types.is_float64(kind):
        digits = compute.binary_length(array.cast("large_string")).sum().as_py() or 0
        excess = 1 if is_long_integer else _FLOAT_EXCESS_BYTES
        return size + max(0, digits - excess * (len(array) - array.null_count))
    return size


def main() -> None:
    import_module("pyarrow.compute")
    import_module("pyarrow.parquet")
    data = sys.stdin.buffer.read()
    found = re.search(rb"VmData:\s*(\d+)", Path("/proc/self/status").read_bytes())
    assert found is not None, "BUG: Linux reports no size of the data segment"
    used_bytes = int(found[1]) << 10
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)

    def allow_pages(page_bytes: int) -> None:
        limit = used_bytes + max(_MEMORY_BYTES, _MEMORY_BYTES // 2 + page_bytes)
        if hard == resource.RLIM_INFINITY or limit < hard:
            resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    allow_pages(0)
    json.dump(survey(data, Limits(*map(int, sys.argv[1:])), allow_pages), sys.stdout)


if __name__ == "__main__":
    main()
