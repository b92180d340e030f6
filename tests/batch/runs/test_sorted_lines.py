"""Bisection in a file finds what a scan finds."""

import json
import random
from contextlib import closing

import pytest

from maxwell.batch.runs.result_files import SortedLines
from maxwell.records.run_files import RunFiles


@pytest.mark.parametrize("count", [0, 1, 2, 3, 50])
def test_skipping_equals_a_scan(tmp_path, count):
    draw = random.Random(count)
    rows = sorted((draw.randrange(20), "x" * draw.choice([0, 1, 9_000])) for _ in range(count))
    (tmp_path / "rows").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with RunFiles(tmp_path) as files, closing(SortedLines(files, "rows", tuple[int, str])) as lines:
        for key in range(-1, 22):
            found = lines.skipping(lambda row, key=key: row[0] < key)
            assert list(found) == [row for row in rows if row[0] >= key]
