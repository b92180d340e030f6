"""Task files give the same tasks however they were saved, or an error that names the line."""

import codecs
import csv
import io
import itertools
import json
import os
import random
from pathlib import Path

import pytest

from maxwell.client.task_list import read_task_list
from maxwell.config.tasks import TaskTemplate, check_tasks
from maxwell.errors import ConfigError

CLEAN = 'id,prompt\n1,"Say ""é"", then\nstop"\n2,a;b\n'
ROWS = [["1", 'Say "é", then\nstop'], ["2", "a;b"]]
SEMICOLONS = 'id;prompt\n1;"Say ""é"", then\nstop"\n2;"a;b"\n'
TABS = 'id\tprompt\n1\t"Say ""é"", then\nstop"\n2\ta;b\n'


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(name, content, *words, on_warning=pytest.fail, **terms):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_task_list(["agent", *words], {"tasks": name, **terms}, on_warning)


def table(tasks):
    return [tasks.columns, *tasks.rows]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("t.csv", CLEAN),
        ("t.CSV", CLEAN.rstrip()),
        ("t.csv", CLEAN.replace("\n", "\r\n").encode("utf-8-sig")),
        ("t.csv", CLEAN.replace("\n", "\r")),
        ("t.csv", codecs.BOM_UTF16_BE + CLEAN.encode("utf-16-be")),
        ("t.csv", f"\n,\n{CLEAN},\n\n \n\x1a"),
        ("t.csv", 'id,prompt,,\n1,"Say ""é"", then\nstop",,\n2,a;b\n,,,\n'),
        ("t.csv", 'id, prompt\n1, "Say ""é"", then\nstop"\n2, a;b\n'),
        ("t.csv", ',id,prompt\n0,1,"Say ""é"", then\nstop"\n1,2,a;b\n'),
        ("t.csv", SEMICOLONS),
        ("t.csv", f";\n{SEMICOLONS};\n"),
        ("t.csv", "sep=|\r\n" + TABS.replace("\t", "|")),
        ("t.tsv", TABS),
        ("t.txt", TABS.replace("\n", "\r\n").encode("utf-16")),
        ("pipe", CLEAN),
        ("pipe", '{"id": 1, "prompt": "Say \\"é\\", then\\nstop"}\n\n{"prompt":"a;b","id":"2"}'),
    ],
)
def test_saved_forms_give_the_same_tasks(name, content):
    assert table(read(name, content, "{prompt}")) == [["id", "prompt"], *ROWS]


def test_json_values_keep_their_text():
    texts = ["1.10", "1e400", "9" * 5000, "null", "true", '{"a": [1,  "\\u00e9"], "a": 2}']
    content = "".join(f'{{"v":  {text} }}\n' for text in texts)
    assert read("t.jsonl", content).rows == [[text] for text in texts]


@pytest.mark.parametrize(
    "lines", [["task, then rest", "a\u2028b\x0cc"], ['{"a": 1}', '"x'], ["Hello, you", "#2"]]
)
def test_each_line_of_text_is_a_task(lines):
    tasks = read("pipe", "\r\n \r\n".join(lines), "{task}")
    assert table(tasks) == [["task"], *([line] for line in lines)]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("t.csv", 'a,b\n"1\n2",3\n4\n', "t.csv:4: expected 2 values, found 1"),
        ("t.csv", "sep=;\na;b\n1;2;3\n", "t.csv:3: a value is in a column that has no name"),
        ("t.csv", "Title,,\na,b,c\n", "t.csv:2: a value is in a column that has no name in"),
        ("t.csv", 'a,b\n1,"2\n3,4\n', "t.csv:2: a quoted value is not closed"),
        ("t.csv", "a,b\n1,2\n\ufeffa,b\n", "t.csv:3: the header is repeated"),
        ("t.csv", "a b,A-B\n1,2\n", "t.csv:1: the columns 'a b' and 'A-B' would both set"),
        ("t.csv", "a\rb\rcafé\r".encode("cp1252"), "t.csv:3: invalid UTF-8"),
        ("t.csv", "a\nb\n".encode("utf-16-le"), "t.csv:1: unexpected NUL"),
        ("t.csv", "a,b\n", "t.csv: no tasks"),
        ("t.txt", "\n", "t.txt: no tasks"),
        ("t.xlsx", b"PK\x03\x04\x14", "t.xlsx is a spreadsheet"),
        ("t.jsonl", '{"a":1,"b":2}\n\n{"a":1}', "t.jsonl:3: the key 'b' is missing"),
        ("t.jsonl", '{"a":1}\n{"a":1,"b":2}', "t.jsonl:2: the key 'b' is missing from the first"),
        ("t.jsonl", '{"a":1,"\\u0061":2}', "t.jsonl:1: duplicate key 'a'"),
        ("t.jsonl", '{"a":"\\u0000"}', "t.jsonl:1: a value contains a NUL"),
        ("t.jsonl", '{"a":"\\ud800"}', "t.jsonl:1: "),
        ("t.json", '[{"a":1}]', "t.json:1: expected a JSON object, found an array"),
        ("t.json", '{\n"a":1\n}', "t.json:1: invalid JSON"),
        pytest.param("t.jsonl", '{"a":' + "[" * 10**5, "t.jsonl:1: invalid JSON", id="deep"),
        pytest.param("t.csv", "a\n" + "x" * 200_000, "t.csv:2: a value exceeds", id="long"),
        pytest.param("t.txt", "é" * 70_000, "t.txt:1: a value exceeds", id="wide"),
    ],
)  # fmt: skip
def test_error_names_the_line_or_the_cause(name, content, message):
    with pytest.raises(ConfigError) as raised:
        read(name, content)
    assert raised.value.message.startswith(message)


def test_value_outside_the_working_directory_names_its_line():
    with pytest.raises(ConfigError, match=r"t\.csv:4: '\.\./x' is not inside"):
        read("t.csv", "id\na\n\n../x\n", cwd="runs/{id}")


def test_endless_lists_are_refused():
    with pytest.raises(ConfigError, match=r"tasks\[100000\]: a list is limited to 100,000 tasks"):
        read_task_list([], {"tasks": itertools.repeat("x")}, pytest.fail)
    with pytest.raises(ConfigError, match=r"tasks\[671\]: a list is limited to .* 64 MiB"):
        read_task_list([], {"tasks": itertools.repeat("x" * 100_000)}, pytest.fail)
    with pytest.raises(ConfigError, match="larger than 64 MiB"):
        read_task_list([], {"tasks": "/dev/zero"}, pytest.fail)


def test_python_values_become_text():
    tasks = read_task_list([], {"tasks": [{"n": 1, "p": Path("a"), "x": ["é", None]}]}, pytest.fail)
    assert table(tasks) == [["n", "p", "x"], ["1", "a", '["é", null]']]
    for invalid in ([1], {"a": "b"}, [{"a": object()}], ["a", {"b": "c"}], ["\udc80"], []):
        with pytest.raises(ConfigError, match=r"^tasks"):
            read_task_list([], {"tasks": invalid}, pytest.fail)


def test_inherited_variables_have_no_placeholders(monkeypatch):
    monkeypatch.setenv("INHERITED", "{id}")
    assert read("t.csv", CLEAN, env={**os.environ, "OWN": "{id}"}).variables == ["OWN"]


def test_shell_variable_is_not_a_placeholder():
    assert TaskTemplate(["id"]).fill(["${id} {id}"], ["1"]) == ["${id} 1"]


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        (["x", "{id}", "{promt}"], "did you mean 'prompt'?"),
        (["x", "{}"], "expected one of: id, prompt"),
        (["x", "$MAXWELL_TASK_PROMT"], "did you mean 'MAXWELL_TASK_PROMPT'?"),
        (["sh", "-ec", "echo {prompt}"], 'write "$MAXWELL_TASK_PROMPT"'),
        (["sh", "-c", "awk '{print}' ${promt}", "{id}"], None),
    ],
)
def test_likely_mistakes_get_a_warning(words, warning):
    warnings = []
    read_task_list(words, {"tasks": [{"id": "1", "prompt": "p"}]}, warnings.append)
    assert [warning in text for text in warnings] == ([True] if warning else [])


def test_written_tables_are_read_back():
    rng = random.Random(62)
    for _ in range(200):
        cells = ("".join(rng.choices('a é,;\t"\n{}\\\u2028', k=rng.randrange(6))) for _ in range(9))
        rows = [[f"r{n}", *itertools.islice(cells, 3)] for n in range(3)]
        columns, out = ["id", "a", "b", "c"], io.StringIO()
        csv.writer(out, delimiter=rng.choice(",;\t")).writerows([columns, *rows])
        encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16"])
        assert read("t.csv", out.getvalue().encode(encoding)).rows == rows
        objects = (json.dumps(dict(zip(columns, r, strict=True)), ensure_ascii=False) for r in rows)
        assert read("t.jsonl", "\n".join(objects).encode(encoding)).rows == rows


def test_damaged_files_give_a_valid_list_or_an_error():
    rng, accepted = random.Random(62), 0
    samples = [CLEAN, "sep=;\n" + SEMICOLONS, TABS, '{"id":1,"prompt":"\\u00e9"}\n' * 2]
    for _ in range(1500):
        data = bytearray(rng.choice(samples).encode())
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randrange(3)] = rng.choices(b'",;\t\n\r {}[\\d8\0\xff', k=2)
        name = rng.choice(["t.csv", "t.jsonl", "t"])
        try:
            tasks = read(name, bytes(data), "{id}", on_warning=lambda _: None)
        except ConfigError as error:
            assert error.message.startswith(name)  # noqa: PT017
        else:
            assert check_tasks(TaskTemplate(tasks.columns), tasks.rows).size_bytes
            accepted += 1
    assert accepted > 100
