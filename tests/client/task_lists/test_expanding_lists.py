"""A list that is past a limit is refused before its tasks are read one by one."""

import gzip
import io
import zipfile

import msgspec
import openpyxl
import pytest

from maxwell.client.task_lists.reader import read_source
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.errors import ConfigError
from maxwell.node.http.validation import _decode_with_rows

pytestmark = pytest.mark.slow

TOO_MANY = BATCH_COUNT_MAX + 1


def refusal(path):
    with pytest.raises(ConfigError) as caught:
        read_source(["true"], {"tasks": path}, print, lambda _: pytest.fail("it read a task"))
    assert caught.value.code == "MX1006"
    return caught.value.message


@pytest.mark.parametrize(
    ("name", "start", "task", "end"),
    [
        ("a.txt.gz", b"", b"a\n", b""),
        ("a.csv.gz", b"id\n", b'"a\nb"\n', b""),
        ("a.jsonl.gz", b"", b'{"a":1}\n', b""),
        ("a.json.gz", b"[", b'{"a":1},', b'{"a":1}]'),
    ],
)
def test_too_many_tasks(tmp_path, name, start, task, end):
    (tmp_path / name).write_bytes(gzip.compress(start + task * TOO_MANY + end, 1))
    assert "a list is limited to" in refusal(tmp_path / name)


def test_rows_of_a_request_are_counted_exactly():
    def decode(rows):
        body = {"process": {"command": ["true"]}, "tasks": {"columns": ["a"], "rows": rows}}
        return _decode_with_rows(bytearray(msgspec.json.encode(body))).tasks.rows

    assert len(decode([["]"]] * BATCH_COUNT_MAX)) == BATCH_COUNT_MAX
    with pytest.raises(ConfigError, match="a list is limited to"):
        decode([["]"]] * TOO_MANY)
    with pytest.raises(ConfigError, match="the task exceeds"):
        decode([[""] * 2_000_000])


@pytest.mark.parametrize(
    ("part", "start", "repeated", "count"),
    [
        ("worksheets/sheet1", b"<row>", b"<c/>", 900_000),
        ("worksheets/sheet1", b"", b"<row></row>" + b"<x/>" * 1_000, 1_000),
        ("worksheets/sheet1", b"", b'<row><c r="XFD1"/></row>', 20_000),
        ("sharedStrings", b"<si>", b"<r/>", 900_000),
    ],
    ids=["cells", "other elements", "distant cells", "runs of a string"],
)
def test_expanding_workbook(tmp_path, part, start, repeated, count):
    saved = io.BytesIO()
    openpyxl.Workbook().save(saved)
    with zipfile.ZipFile(saved) as source:
        parts = {name: source.read(name) for name in source.namelist()}
    end = start.replace(b"<", b"</")
    parts[f"xl/{part}.xml"] = b"<part>" + start + repeated * count + end + b"</part>"
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as target:
        for name, content in parts.items():
            target.writestr(name, content)
    assert "a.xlsx" in refusal(tmp_path / "a.xlsx")
