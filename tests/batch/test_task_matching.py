"""A second list adds only its new rows to a batch, and `--task` selects exactly one task."""

import pytest

from maxwell.batch.task_matching import added_rows, chosen_indexes
from maxwell.errors import ConfigError
from maxwell.records.task_results import TaskList


def table(text):
    header, *rows = (line.split(",") for line in text.split())
    return TaskList(header, rows)


@pytest.mark.parametrize(
    ("known", "given", "added"),
    [
        ("id,x a,1 b,2", "id,x c,3 b,2 a,1", [["c", "3"]]),
        ("id,x a,1 b,2", "X,id 3,c", [["c", "3"]]),
        ("id,x a,1 b,2", "id,x b,2 c,2", [["c", "2"]]),
        ("id,x a,1 a,2 ,3", "id,x a,2 a,1 ,3 ,4", [["", "4"]]),
        ("x 1 2", "x 2 1 3", [["3"]]),
        ("x 1 2", "x 3", [["3"]]),
        ("x 1 1", "x 1 1 1", [["1"]]),
    ],
)
def test_new_rows_are_added_once(known, given, added):
    known, given = table(known), table(given)
    assert added_rows("e", known, given) == added
    assert added_rows("e", TaskList(known.columns, known.rows + added), given) == []


@pytest.mark.parametrize(
    ("known", "given", "named"),
    [
        ("ID,x a,1 b,2", "ID,x a,1 b,9 c,3", "repeats 'b'"),
        ("id,x a,1", "id,x a,1 a,1", "repeats 'a'"),
        ("id,x a,1", "id,y a,1", "lacks 'x' and adds 'y'"),
        ("x 1 2", "x 1 9 3", "omits 'e-2'"),
        ("id,x a,1", "id,x a,1 b", "row 2"),
    ],
)
def test_change_is_refused_by_name(known, given, named):
    with pytest.raises(ConfigError, match=named):
        added_rows("e", table(known), table(given))


@pytest.mark.parametrize(
    ("ids", "wanted", "index"),
    [("abc", "b", 2), ("abc", "3", 3), ("aac", "e-2", 2), ("012", "1", 2), ("", "1", 1)],
)
def test_task_is_found(ids, wanted, index):
    assert chosen_indexes("e", 3, ids, [wanted]) == {index}


@pytest.mark.parametrize(
    ("ids", "wanted"), [("aac", "a"), ("012", "3"), ("", "0"), ("", "4"), ("", "f-1"), ("", "")]
)
def test_unknown_or_ambiguous_task_is_refused_by_name(ids, wanted):
    with pytest.raises(ConfigError, match=repr(wanted)):
        chosen_indexes("e", 3, ids, [wanted])
