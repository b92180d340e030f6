"""`tasks=` reads the rows of a DataFrame, and never runs the names of columns."""

import io
from email.message import Message

import pytest

from maxwell.client.task_lists.reader import read_task_list
from maxwell.errors import ConfigError


@pytest.fixture
def pandas():
    import pandas as pd  # Every worker collects this module, but only one needs the import.

    return pd


def table(source, *words, on_warning=pytest.fail):
    tasks = read_task_list(["agent", *words], {"tasks": source}, on_warning)
    return [tasks.columns, *tasks.rows]


def test_frame_gives_the_tasks_of_its_csv_file(pandas):
    text = "id,weight,answer,note,day\n9007199254740993,2.0,11,é,2026-01-31\n2,0.1,,,"
    expected = [line.split(",") for line in text.split("\n")]
    frame = pandas.read_csv(io.StringIO(text), parse_dates=["day"])
    assert table(frame) == expected
    assert table(frame.set_index("id")) == expected
    assert table(frame.set_index("id", drop=False)) == expected
    assert table(frame.set_index(["id", "weight"])) == expected
    assert table(frame.astype({"weight": "float32", "answer": "Int64"})) == expected
    warnings = []
    table(frame, "{answer}", on_warning=warnings.append)
    assert warnings == ["task 2 has no value for 'answer', and runs anyway"]


def test_other_cells_become_json(pandas):
    frame = pandas.DataFrame({"ok": [True], "items": [pandas.Series([1, 2]).to_numpy()]})
    assert table(frame) == [["ok", "items"], ["true", "[1, 2]"]]
    with pytest.raises(ConfigError, match=r"tasks\[0\]: a value cannot be written"):
        table(pandas.DataFrame({"a": [object()]}))
    with pytest.raises(ConfigError, match="no tasks"):
        table(frame[:0])


def test_series_is_a_list_unless_the_job_uses_its_names(pandas):
    series = pandas.DataFrame({"id": [7], "prompt": ["a"]}).set_index("id")["prompt"]
    assert table(series) == table(series, "{task}") == [["task"], ["a"]]
    assert table(series, "{id}", "{prompt}") == [["id", "prompt"], ["7", "a"]]
    assert table(pandas.Series([{"id": 1}])) == [["id"], ["1"]]


def test_names_of_columns_are_not_run():
    unregistered_mapping = Message()
    unregistered_mapping["id"] = "1"
    for source in ({"id": [1, 2]}, unregistered_mapping, 7):
        with pytest.raises(ConfigError, match="expected a path, a list of tasks or a DataFrame"):
            table(source)
    assert table({"a": 1}.keys()) == [["task"], ["a"]]
