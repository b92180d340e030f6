"""Lists in the shapes of public benchmarks run as they are, or get a message with the cause."""

import gzip
import json
from pathlib import Path

import pytest

from maxwell.batch.submission import read_tasks
from maxwell.batch.task_matching import added_rows, chosen_by_other_id, corrected_list
from maxwell.client.task_lists.reader import read_task_list, respelled_job
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList

TURNS = '{"question_id": 81, "turns": ["Write é.", "Again."], "meta": {"n": [1.50]}}\n' * 2


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(name, content, *words, on_warning=pytest.fail, **terms):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_task_list(words, {"tasks": name, **terms}, on_warning)


@pytest.mark.parametrize(
    ("name", "content", "words", "expected"),
    [
        ("t.jsonl", '{"task_id": 1, "text": "a"}', ["{task_id}", "{prompt}"], "{prompt} is not"),
        ("t.jsonl", TURNS, ["Say: {turns[0]}"], "be a whole argument"),
        ("t.jsonl", TURNS, ["{turns[2]}"], "must exist in its JSON"),
        ("t.csv", "Which fruit?,Apple,A\nWhich metal?,Iron,B\n", ["{1}"], "first row names"),
    ],
)
def test_placeholder_that_a_list_cannot_fill_is_refused(name, content, words, expected):
    with pytest.raises(ConfigError) as refusal:
        read(name, content, "echo", *words)
    assert expected in f"{refusal.value.message} {refusal.value.hint}"


def test_last_row_that_may_be_a_summary_gets_a_warning():
    warnings = []
    read("t.csv", "q,answer\nx,5\ny,2\nTotal,9\n", "echo", "{q}", on_warning=warnings.append)
    (warning,) = warnings
    assert "'Total', runs as" in warning


@pytest.mark.parametrize(
    "words",
    [
        ["awk", "{print}", "{turns}"],
        ["grep", "-E", "a{2}", "{turns}"],
        ["python", "-c", "turns = load(); print(f'{turns[0]}')", "{turns}"],
    ],
)
def test_literal_braces_add_no_column_and_no_warning(words):
    assert read("t.jsonl", TURNS, *words).columns == ["question_id", "turns", "meta"]


def test_an_item_is_filled_like_a_column():
    words = ["echo", "{turns[0]}", "{turns.1}", "{meta.n[0]}"]
    tasks = read("t.jsonl", TURNS, *words)
    filled = TaskTemplate(tasks.columns).fill(words, tasks.rows[0])
    assert filled == ["echo", "Write é.", "Again.", "1.50"]
    stored_without_items = read("t.jsonl", TURNS, "{turns}")
    assert added_rows("b", stored_without_items, tasks) == []


def test_an_item_must_be_in_every_task_and_not_hidden():
    short = '{"question_id": 82, "turns": ["One."], "meta": 1}'
    with pytest.raises(ConfigError, match=r"task 3 has no value for \{turns\[1\]\}"):
        read("t.jsonl", TURNS + short, "{turns[1]}")
    with pytest.raises(ConfigError, match="only the judge gets"):
        read("t.jsonl", TURNS, "{turns[1]}", judge="true", judge_only=["turns"])


def test_yaml_is_refused_by_name():
    with pytest.raises(ConfigError, match="is YAML"):
        read("tests.yaml", "# tests\n- vars:\n    input: Hello\n", "{task}")


def test_an_oversized_value_is_named_by_its_column():
    with pytest.raises(ConfigError, match="column 'patch'"):
        read("t.jsonl", json.dumps({"id": 1, "patch": "x" * 200_000}), "{id}")


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("key", ["examples", "data.examples"])
def test_a_large_wrapped_array_is_named_like_a_small_one(key, indent):
    whole = [{"input": "x" * 5_000}] * 1_000
    for name in reversed(key.split(".")):
        whole = {"keywords": ["a"], name: whole, "metrics": []}
    content = gzip.compress(json.dumps(whole, indent=indent).encode(), compresslevel=1)
    with pytest.raises(ConfigError, match="found one JSON object"):
        read("t.json.gz", content, "{input}")


@pytest.mark.parametrize(
    ("columns", "rows", "expected"),
    [
        (["task_id", "id"], [["a", "1"], ["b", "1"]], "id"),
        (["question_id", "Task_ID"], [["1", "a"], ["2", "b"]], "Task_ID"),
        (["task_id", "instance_id"], [["a", "x"], ["a", "y"]], "instance_id"),
        (["task_id"], [["a"], [""]], ""),
        (["question"], [["a"], ["b"]], ""),
    ],
)
def test_the_first_unique_id_column_names_the_tasks(columns, rows, expected):
    body = Submission(process={"command": ["true"]}, tasks=TaskList(columns, rows))
    assert read_tasks(body)[1].id_column == expected


@pytest.mark.parametrize(
    ("wanted", "index"),
    [("3", 3), ("b-3", 3), ("task_id=3", 2), ("2", 2), ("task_id=2", 1), ("81", 3)],
)
def test_a_numeric_id_does_not_change_what_a_position_selects(wanted, index):
    rows = [["2"], ["3"], ["81"]]
    tasks = TaskTemplate(["task_id"]).with_other_id(rows)
    assert chosen_by_other_id("b", tasks, rows, [wanted], lambda _: False) == {index}
    for number, shown in enumerate(tasks.row_ids(rows), start=1):
        assert chosen_by_other_id("b", tasks, rows, [shown], lambda _: False) == {number}


def test_another_id_does_not_change_how_rows_match():
    known = TaskList(["task_id", "q"], [["a", "1"]])
    assert added_rows("b", known, TaskList(known.columns, [["a", "2"]])) == [["a", "2"]]


def test_id_in_a_directory_is_filled_or_refused():
    terms = {"cwd": "work/{id}/{attempt}"}
    tasks = read("t.csv", "task_id,n\nx,1\ny,2\n", "{n}", vary={"m": ["a"]}, **terms)
    assert respelled_job([], terms, tasks)[1]["cwd"] == "work/{task_id}/{attempt}"
    tasks = read("t.csv", "task_id,n\nx,5\nx,6\n", "{n}", **terms)
    assert (tasks.columns[-1], tasks.rows) == ("id", [["x", "5", "1"], ["x", "6", "2"]])
    process = {"command": ["true"], "folder": terms["cwd"]}
    with pytest.raises(ConfigError, match="no `id` column") as caught:
        read_tasks(Submission(process=process, tasks=TaskList(["task_id"], [["x"]])))
    assert caught.value.hint == "write {task_id} instead"


def corrected(known, given, columns=("q", "key"), hidden=("KEY",)):
    lists = [TaskList([*columns], [[*row] for row in rows.split()]) for rows in (known, given)]
    result = corrected_list("b", *lists, hidden)
    return " ".join(map("".join, [*result.rows, *added_rows("b", result, lists[1])]))


@pytest.mark.parametrize(
    ("known", "given", "expected"),
    [
        ("a1 b2", "b1 a2", "a2 b1"),
        ("a1 b2", "b3", "a1 b3"),
        ("a1 b2", "c5 a1 b3", "a1 b3 c5"),
        ("a1 a2", "a3 a1", "a1 a3"),
        ("a1", "a1 a2", "a1 a2"),
    ],
)
def test_a_correction_finds_its_task_by_the_other_columns(known, given, expected):
    assert corrected(known, given) == expected


def test_only_an_unambiguous_change_of_hidden_values_is_a_correction():
    with pytest.raises(ConfigError, match="could correct any of 'b-1', 'b-2'"):
        corrected("a1 a2", "a3")
    with pytest.raises(ConfigError, match="changes or repeats 'a'"):
        corrected("ax1 by2", "az3 by3", columns=("id", "q", "key"))
