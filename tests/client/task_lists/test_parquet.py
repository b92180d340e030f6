"""Parquet files give the values that a job expects, or an error that names the cause."""

import io
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from maxwell.client.task_lists import parquet
from maxwell.client.task_lists.parquet_survey import survey
from maxwell.client.task_lists.reader import read_task_list
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.errors import ConfigError

pytestmark = pytest.mark.slow


def encoded(columns, **options):
    buffer = io.BytesIO()
    pq.write_table(pa.table(columns), buffer, **options)
    return buffer.getvalue()


@pytest.fixture
def read(tmp_path):
    def read(data):
        (tmp_path / "test.parquet").write_bytes(data)
        return read_task_list(["true"], {"tasks": tmp_path / "test.parquet"}, lambda _: None)

    return read


@pytest.mark.tier("test")
@pytest.mark.parametrize(
    ("value", "kind", "text"),
    [
        ("é\n", pa.string(), "é\n"),
        ("a", pa.dictionary(pa.int8(), pa.string()), "a"),
        (2**63 - 1, pa.int64(), str(2**63 - 1)),
        (0.1, pa.float32(), "0.1"),
        (True, pa.bool_(), "true"),
        (Decimal("1.50"), None, "1.50"),
        (["é", None], None, '["é", null]'),
        ({"text": ["a"], "start": [3]}, None, '{"text": ["a"], "start": [3]}'),
        ([("a", 1)], pa.map_(pa.string(), pa.int8()), '[["a", 1]]'),
        ("a", pa.string_view(), "a"),
        (b"abc", pa.binary(3), "YWJj"),
        ([[1], []], pa.large_list(pa.list_(pa.int8())), "[[1], []]"),
        (b"\x89PNG\0", None, "iVBORwA="),
        ({"bytes": b"\x89PNG\0", "path": "a"}, None, '{"bytes": "iVBORwA=", "path": "a"}'),
        (date(2024, 5, 6), None, "2024-05-06"),
        (datetime(2024, 5, 6, 7, tzinfo=UTC), None, "2024-05-06 07:00:00+00:00"),
        (1_000_001_999, pa.timestamp("ns"), "1970-01-01 00:00:01.000001"),
    ],
)
def test_values_become_text_and_null_is_empty(read, value, kind, text):
    tasks = read(encoded({"value": pa.array([value, None], kind)}, row_group_size=1))
    assert (tasks.columns, tasks.rows) == (["value"], [[text], [""]])


def test_a_missing_library_is_named(read, monkeypatch):
    data = encoded({"a": [1]})
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(ConfigError, match="needs pyarrow") as caught:
        read(data)
    assert "pip install" in caught.value.hint


@pytest.mark.parametrize(
    "columns",
    [
        lambda: {"a": pa.nulls(BATCH_COUNT_MAX + 1, pa.int8())},
        lambda: {"a": pa.repeat("x" * 100_000, 2_800)},
        lambda: {"a": pa.repeat("x" * 1_900_000, 130)},
    ],
)
def test_the_footer_alone_refuses_a_large_file(read, columns):
    data = encoded(columns(), compression="zstd", use_dictionary=False)
    without_pages = data[:5] + bytes(20) + data[25:]
    with pytest.raises(ConfigError, match="a list is limited to"):
        read(without_pages)


def test_a_repeated_dictionary_value_stops_at_the_size_limit(read):
    values = pa.DictionaryArray.from_arrays([0] * 50_000, ["x" * 100_000])
    with pytest.raises(ConfigError, match="a list is limited to"):
        read(encoded({"a": values}, store_schema=False))


def one_list(values):
    return {"a": pa.ListArray.from_arrays([0, len(values)], values)}


EXPANDING = {
    "dictionary": lambda: encoded(
        one_list(pa.DictionaryArray.from_arrays([0] * 50_000, ["x" * 100_000])), store_schema=False
    ),
    "run lengths": lambda: encoded(one_list(pa.nulls(5_000_000))),
    "shared prefixes": lambda: encoded(
        one_list(pa.repeat("x" * 100_000, 2_000)),
        use_dictionary=False,
        column_encoding="DELTA_BYTE_ARRAY",
    ),
    "field names": lambda: encoded(
        one_list(pa.StructArray.from_arrays([pa.repeat(1, 50_000)], ["n" * 100_000]))
    ),
}


@pytest.mark.parametrize("means", EXPANDING)
def test_an_expanding_cell_is_refused_before_this_process_decodes_it(read, monkeypatch, means):
    data = EXPANDING[means]()
    monkeypatch.delattr(pq, "ParquetFile")
    with pytest.raises(ConfigError, match="a task exceeds 512 KiB") as caught:
        read(data)
    assert caught.value.code == "MX1006"


@pytest.mark.parametrize("value", [10**15, 1 / 7])
def test_the_survey_counts_the_digits_of_numbers(value):
    limits = parquet.LIMITS._replace(list_bytes=10_000)
    assert survey(encoded({"a": [value] * 1_000}), limits, id).finding == "large list"


@pytest.mark.parametrize("value", [10, -(10**15), 1e-6, 1.5e-6, 1e9, 1e15, 1e22, float("nan")])
def test_numbers_that_fill_a_list_exactly_pass_the_survey(read, value):
    data = encoded({"a": [value, None] * 1_000})
    limits = parquet.LIMITS._replace(list_bytes=read(data).rows.size_bytes)
    assert survey(data, limits, id).finding == "fits"


def test_too_many_columns_are_refused_before_any_page_is_read(read):
    data = encoded({f"c{number}": [1] for number in range(1_000)})
    with pytest.raises(ConfigError, match="expected 1 to 256 columns, found 1,000"):
        read(data[:5] + bytes(20) + data[25:])


def test_pages_get_no_more_memory_than_those_of_a_valid_list():
    limits, allowed = parquet.LIMITS._replace(list_bytes=1 << 20), []
    data = encoded(one_list(pa.array(["x" * 2_000_000])))
    assert survey(data, limits, allowed.append).finding == "large list"
    assert allowed == [2 * limits.list_bytes]


@pytest.mark.parametrize("use_dictionary", [False, True])
def test_a_page_of_100_mb_is_read(read, use_dictionary):
    values = [f"{number:100000}" for number in range(1_100)]
    data = encoded({"a": values}, compression="zstd", use_dictionary=use_dictionary)
    assert len(read(data).rows) == len(values)


def test_a_dictionary_type_of_132_mb_is_read(read):
    values = pa.array([f"{number:100000}" for number in range(1_320)])
    data = encoded({"a": values.dictionary_encode()}, compression="zstd")
    assert len(read(data).rows) == len(values)


@pytest.mark.parametrize("as_integer", [False, True])
def test_a_dictionary_type_leaves_other_columns_as_they_are(read, as_integer):
    time = datetime(2024, 5, 6, 7, tzinfo=UTC)
    columns = {"a": pa.array(["x"]).dictionary_encode(), "b": [Decimal("1.50")], "c": [time]}
    tasks = read(encoded(columns, store_decimal_as_integer=as_integer))
    assert tasks.rows == [["x", "1.50", "2024-05-06 07:00:00+00:00"]]


def test_a_damaged_file_gives_tasks_or_a_clear_error(read, monkeypatch):
    data = encoded({"id": [1, 2], "turns": [["a"], []], "day": [date(2024, 5, 6), None]})
    with pytest.raises(ConfigError, match="damaged Parquet file"):
        read(data[:-9])
    # Starting a process for each would take minutes.
    monkeypatch.setattr(parquet, "_survey", lambda data: survey(data, parquet.LIMITS, id))
    rng = Random(1)
    codes = set()
    for _ in range(500):
        damaged = bytearray(data)
        damaged[rng.randrange(5, len(data))] = rng.randrange(256)
        try:
            read(damaged)
        except ConfigError as error:
            codes.add(error.code)
    assert {"MX1002"} <= codes <= {"MX1002", "MX1006"}
