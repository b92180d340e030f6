"""Reads tasks from a Parquet file, with the optional `pyarrow`."""

# ruff: noqa: ANN401 - pyarrow has no type information

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from maxwell.client.task_lists import parquet_survey
from maxwell.client.task_lists.data_frames import cell_text
from maxwell.client.task_lists.parquet_survey import Limits, Survey
from maxwell.client.task_lists.rows import Row, size_error, task_error
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.tasks import COLUMNS_MAX, LIST_BYTES_MAX, ROW_BYTES_MAX, check_columns
from maxwell.errors import ConfigError
from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from collections.abc import Iterator

LIMITS: Final = Limits(BATCH_COUNT_MAX, COLUMNS_MAX, LIST_BYTES_MAX, ROW_BYTES_MAX)
_SURVEY_VARIABLES: Final = {"ARROW_DEFAULT_MEMORY_POOL": "system", "OPENBLAS_NUM_THREADS": "1"}
"""Arrow's own allocators reserve far more than they use, which would count against the limit."""


def parquet_rows(data: bytes, name: str) -> Iterator[Row]:
    """Yields the header and the tasks. Values become text as those of a DataFrame do.

    Raises:
        ConfigError: MX1002 without pyarrow or for a damaged file, MX1006 for an invalid list.
    """
    if find_spec("pyarrow") is None:
        raise ConfigError(
            f"{name} is a Parquet file, which needs pyarrow (the extra `parquet`)",
            code="MX1002",
            hint=f"run `{extra_command('parquet')}`, or convert the file to JSON Lines",
        )
    slice_rows = _slice_rows(_survey(data), name)
    arrow: Any = import_module("pyarrow")
    number = 0
    try:
        file = parquet_survey.open_file(data)
        columns = [column.strip() for column in file.schema_arrow.names]
        check_columns(columns, name)
        yield Row(name, columns)
        for rows in file.iter_batches(slice_rows, use_threads=False):
            cells = (_cells(arrow, column) for column in rows.columns)
            for values in zip(*cells, strict=True):
                number += 1
                yield Row(f"{name}: row {number}", [cell_text(value) for value in values])
    except (OSError, arrow.ArrowException, UnicodeDecodeError) as error:
        raise ConfigError(f"{name} is a damaged Parquet file: {error}", code="MX1002") from error
    except (TypeError, ValueError, OverflowError, LookupError, RecursionError) as error:
        raise task_error(name, f"a value cannot be written as text: {error}") from error


def _survey(data: bytes) -> Survey:
    path = os.pathsep.join(entry for entry in sys.path if entry)
    with subprocess.Popen(  # noqa: S603 - this package's own script
        [sys.executable, "-P", parquet_survey.__file__, *map(str, LIMITS)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, **_SURVEY_VARIABLES, "PYTHONPATH": path},
    ) as process:
        import_module("pyarrow.parquet")  # Meanwhile, the other process imports it too.
        output, errors = process.communicate(data)
    if output:
        return Survey(*json.loads(output))
    if b"bad_alloc" in errors:
        return Survey("large row")
    last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
    return Survey("damaged", damage=last_line or f"pyarrow ended with status {process.returncode}")


def _slice_rows(survey: Survey, name: str) -> int:
    """Returns how many rows to decode at once, or raises `ConfigError` for what was found."""
    hint = "remove large columns, or pass the names of files instead of their content"
    match survey.finding:
        case "fits":
            return survey.slice_rows
        case "large list":
            raise size_error(name)
        case "large row":
            raise task_error(name, f"a task exceeds {ROW_BYTES_MAX >> 10} KiB", hint)
        case "many columns":
            raise task_error(name, f"expected 1 to {COLUMNS_MAX} columns, found {survey.columns:,}")
        case "damaged":
            raise ConfigError(f"{name} is a damaged Parquet file: {survey.damage}", code="MX1002")


def _cells(arrow: Any, column: Any) -> list[object]:
    if arrow.types.is_float32(column.type):  # As a Python float, 0.1 would get further digits.
        column = column.cast("string").cast("float64")
    elif arrow.types.is_timestamp(column.type):  # Python's times have no nanoseconds.
        column = column.cast(arrow.timestamp("us", column.type.tz), safe=False)
    return column.to_pylist()
