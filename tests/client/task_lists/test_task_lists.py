"""Task files give the same tasks however they were saved, or an error that names the line."""

import codecs
import csv
import gzip
import io
import itertools
import json
import os
import random
import tracemalloc
import zipfile
from datetime import date
from pathlib import Path

import openpyxl
import pytest

from maxwell.client.submission import build_submission
from maxwell.client.task_lists.reader import read_source, read_task_list
from maxwell.config.tasks import TaskTemplate, check_tasks
from maxwell.errors import ConfigError
from maxwell.records.api.node_address import Address

CLEAN = 'id,prompt\n1,"Say ""é"", then\nstop"\n2,a;b\n'
ROWS = [["1", 'Say "é", then\nstop'], ["2", "a;b"]]
SEMICOLONS = 'id;prompt\n1;"Say ""é"", then\nstop"\n2;"a;b"\n'
ARRAY = json.dumps([{"id": int(n), "prompt": text} for n, text in ROWS], indent=1)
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
        ("t.json", ARRAY),
        ("pipe", ARRAY.replace("\n", "")),
        pytest.param("t.json.gz", gzip.compress(ARRAY.encode()), id="json.gz"),
        pytest.param("pipe", gzip.compress(CLEAN.encode()), id="gzip"),
        ("pipe", '{"id": 1, "prompt": "Say \\"é\\", then\\nstop"}\n\n{"prompt":"a;b","id":"2"}'),
    ],
)
def test_saved_forms_give_the_same_tasks(name, content):
    assert table(read(name, content, "{prompt}")) == [["id", "prompt"], *ROWS]


def test_json_values_keep_their_text():
    texts = ["1.10", "1e400", "9" * 5000, "[null]", "true", '{"a": [1,  "\\u00e9"], "a": 2}']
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
        ("t.xlsx", b"PK\x03\x04\x14", "t.xlsx is damaged"),
        ("t.gz", b"\x1f\x8b\x08", "t.gz is a damaged gzip file"),
        ("t.jsonl", '{"a":1}\n\n{"b":2}', "t.jsonl:3: the task shares no key"),
        ("t.csv", "Eval,2026-12-30\nid,prompt\n1,a", "t.csv:1: 'Eval 2026-12-30' looks like a"),
        ("t.csv", "Eval,\n,\nid,prompt\n1,a", "t.csv:1: 'Eval' looks like a title"),
        ("t.jsonl", '{"a":1,"\\u0061":2}', "t.jsonl:1: duplicate key 'a'"),
        ("t.jsonl", '{"a":"\\u0000"}', "t.jsonl:1: a value contains a NUL"),
        ("t.jsonl", '{"a":"\\ud800"}', "t.jsonl:1: "),
        ("t.json", '[{"a":1},\n[]]', "t.json:2: expected a JSON object or string"),
        ("t.json", '[{"a":1}]\n[{"a":2}]', "t.json:1: invalid JSON"),
        ("t.json", '[{"a":1},', "t.json:1: invalid JSON"),
        ("t.json", '{\n"a":1\n}', "t.json: expected an array of tasks"),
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


def test_endless_lists_are_refused(monkeypatch):
    monkeypatch.setattr("maxwell.client.task_lists.reader.BATCH_COUNT_MAX", 2_000)
    with pytest.raises(ConfigError, match=r"tasks\[2000\]: a list is limited to 1,000,000 tasks"):
        read_task_list([], {"tasks": itertools.repeat("x")}, pytest.fail)
    with pytest.raises(ConfigError, match=r"tasks\[1342\]: a list is limited to .* 128 MiB"):
        read_task_list([], {"tasks": itertools.repeat("x" * 100_000)}, pytest.fail)
    with pytest.raises(ConfigError, match="larger than 128 MiB"):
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


def test_null_is_an_empty_value():
    expected = [["a", "b"], ["", "null"]]
    assert table(read("t.jsonl", '{"a": null, "b": "null"}')) == expected
    assert table(read_task_list([], {"tasks": [{"a": None, "b": "null"}]}, pytest.fail)) == expected


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("t.json", '["one", "two"]', [["task"], ["one"], ["two"]]),
        ("t.jsonl", '{"a": NaN, "b": [-Infinity]}', [["a", "b"], ["NaN", "[-Infinity]"]]),
        ("t.csv", 'a,"b\nc"\n1,2', [["a", "b c"], ["1", "2"]]),
        ("t.tsv", 'a\tb\n1\t"To be" is?\n', [["a", "b"], ["1", '"To be" is?']]),
        ("t.tsv", 'a\tb\n1\t"if x:\n\n\ty"\n', [["a", "b"], ["1", "if x:\n\n\ty"]]),
    ],
)
def test_file_with_one_reading_is_read(name, content, expected):
    assert table(read(name, content)) == expected


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("t.jsonl", '{"a":1,"x":2}\n{"a":3}', [["a", "x"], ["1", "2"], ["3", ""]]),
        ("t.json", '[{"a":1}, {"x":2,"a":3}]', [["a", "x"], ["1", ""], ["3", "2"]]),
        ("t.csv", "a,b,x\n1,2\n3,4", [["a", "b", "x"], ["1", "2", ""], ["3", "4", ""]]),
        ("t.csv", "a,x,x\n1,2,3", [["a", "x_1", "x_2"], ["1", "2", "3"]]),
    ],
)
def test_irregular_column_is_an_error_only_if_the_job_names_it(name, content, expected):
    warnings = []
    assert table(read(name, content, "{a}", on_warning=warnings.append)) == expected
    assert len(warnings) == 1
    for word in ("{x}", "$MAXWELL_TASK_X"):
        with pytest.raises(ConfigError, match="'x'"):
            read(name, content, word)


@pytest.mark.parametrize(
    ("name", "content", "warning"),
    [
        ("t.tsv", 'b\n\n"x\ny\n12"\n', "t.tsv:3: quotes join 3 lines"),
        ("t.csv", "a,b\n1,x\nTotal,\n", "task 2 has no value"),
        ("t.json", '{"b": [{"a": 1}, {"a": 2}]}', "the list has one task"),
    ],
)
def test_doubtful_file_that_earlier_releases_read_gets_a_warning(name, content, warning):
    warnings = []
    read(name, content, "{b}", on_warning=warnings.append)
    assert [text.startswith(warning) for text in warnings] == [True]


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("t.csv", "What is the capital of France?\nName a colour.\n", "looks like a task"),
        ("t.tsv", "Write a poem about rain\nWrite one about snow\n", "looks like a task"),
        ("t.csv", "1\n2\n3\n", "looks like a task"),
        ("t.txt", "id,prompt,answer\n1,Why?,a\n", "looks like a CSV table"),
        ("t.txt", "prompt\nWhy?\nHow?\n", "looks like a CSV table"),
        ("t.txt", '["Why?",\n"How?"]', "looks like a JSON array"),
        ("t.txt", '["Why?", "How?"]\n', "looks like a JSON array"),
        ("t.txt", '[{"q": "Why?"}, {"q": "How?"}]', "looks like a JSON array"),
    ],
)
@pytest.mark.parametrize("words", [(), ("{task}",)])
def test_list_with_the_suffix_of_another_format_is_refused(name, content, problem, words):
    with pytest.raises(ConfigError, match=problem):
        read(name, content, *words)
    # The list of an earlier batch can still be audited.
    assert read_source(words, {"tasks": name}, lambda _: None, lambda _: None).rows


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("t.tsv", 'q\tb\n1\t"x\n2\ty\n3\t12"\n', "t.tsv:2: quotes join 3 lines"),
        ("t.csv", "q,answer\nx,0.1\ny,0.2\nTotal,0.3\n", "'Total', is the sum"),
    ],
)
def test_table_whose_rows_are_not_its_tasks_is_refused(name, content, problem):
    with pytest.raises(ConfigError, match=problem):
        read(name, content, "{q}")
    assert read_source(["{q}"], {"tasks": name}, lambda _: None, lambda _: None).rows


def test_one_task_may_resemble_an_array():
    assert read("t.txt", '["Hamlet"] is by whom?', "{task}").rows == [['["Hamlet"] is by whom?']]
    assert read("t.json", json.dumps(['["a", "b"]']), "{task}").rows == [['["a", "b"]']]


def test_first_line_that_may_be_meant_as_it_is_read_is_accepted():
    assert len(read("t.csv", "What is your age?\n7\n", "{What is your age?}").rows) == 1
    assert len(read("t.csv", "Who are you?,Why?\nAnn,No.\n").rows) == 1
    for content in ("Oslo,Norway\nNew York,US\n", '[{"role": "user"}]\n[{"role": "tool"}]\n'):
        warnings = []
        assert len(read("t.txt", content, "{task}", on_warning=warnings.append).rows) == 2
        assert len(warnings) == 1


def test_column_names_may_be_in_any_script():
    content = "编号,问题,clé\n1,2,3"
    tasks = read("t.csv", content, "{问题}", "$MAXWELL_TASK_CL_")
    expected = {"编号": "1", "问题": "2", "CLÉ": "3", "CL_": "3"}
    assert TaskTemplate(tasks.columns).environment({}, tasks.rows[0]) == {
        f"MAXWELL_TASK_{name}": value for name, value in expected.items()
    }
    for word in ("$MAXWELL_TASK_问题", "$MAXWELL_TASK___"):
        with pytest.raises(ConfigError, match="a shell cannot read"):
            read("t.csv", content, word)


@pytest.mark.parametrize(
    ("content", "word"),
    [
        (CLEAN, "{ prompt }"),
        (CLEAN, "$MAXWELL_TASK_PROMT"),
        ("id|prompt|expected answer\n1|a|b", "{id}"),
        ("apple\npear", "{task}"),
        ("प्रश्न\n1", "{प्रश्}"),
    ],
)
def test_job_that_only_nearly_names_a_column_is_refused(content, word):
    with pytest.raises(ConfigError, match="is not a column, and the job uses no other"):
        read("t.csv", content, word)


def test_values_of_an_attempt_are_neither_near_matches_nor_matches():
    content, words = (
        "attempts,models,prompts\n1,a,b",
        ["{attempt}", "{model}", "$MAXWELL_TASK_MODEL"],
    )
    assert read("t.csv", content, *words, escalate="model=a,b").rows
    with pytest.raises(ConfigError, match=r"\{prompt\} is not a column"):
        read("t.csv", content, *words, "{prompt}", escalate="model=a,b")
    assert read("t.csv", "kind\nmodel\nattempt", *words, escalate="model=a,b").rows


@pytest.mark.parametrize("column", ["attempt", "Attempt"])
def test_column_wins_over_the_number_of_the_attempt(column):
    template = TaskTemplate([column]).for_attempt("", 2)
    assert template.fill([f"{{{column}}}"], ["x"]) == ["x"]
    assert template.environment({}, ["x"]) == {"MAXWELL_TASK_ATTEMPT": "x"}


def workbook(*sheets):
    book, out = openpyxl.Workbook(), io.BytesIO()
    for rows in sheets:
        sheet = book.create_sheet()
        for row in rows:
            sheet.append(row)
    book.save(out)
    return out.getvalue()


def test_workbook_cells_become_text():
    rows = [["id", "v"], [1, "é\nx"], [], [2.0, 0.1 + 0.7], [True, date(2026, 1, 2)], ["007"]]
    expected = [["1", "é\nx"], ["2", "0.8"], ["TRUE", "2026-01-02"], ["007", ""]]
    assert read("t.xlsx", workbook([["Notes"]], rows), "{id}").rows == expected
    with pytest.raises(ConfigError, match="could both hold the tasks"):
        read("t.xlsx", workbook(rows, rows), "{v}")
    with pytest.raises(ConfigError, match="the formula in A2 has no saved result"):
        read("t.xlsx", workbook([["v"], ["=1+1"]]))


@pytest.mark.parametrize(
    ("number", "number_format", "shown"),
    [
        (0.5, "0%", "50%"),
        (0.125, "0%", "13%"),
        (-0.07, "0.00%", "-7.00%"),
        (0, "0%", "0%"),
        (123, "00000", "00123"),
        (1234567, "00000", "1234567"),
        (1234, r"000\-00\-0000", "000-00-1234"),
        (50, '0"%"', "50%"),
        (0.125, "0.00", "0.125"),
    ],
)
def test_percentages_and_leading_zeros_are_read_as_shown(number, number_format, shown):
    book = openpyxl.Workbook()
    book.active["A1"], book.active["A2"] = "v", number
    book.active["A2"].number_format = number_format
    book.save("t.xlsx")
    terms = {"tasks": "t.xlsx"}
    assert read_task_list(["{v}"], terms, pytest.fail).rows == [[shown]]
    earlier = read_task_list(["{v}"], terms, lambda _: None, is_new=False, is_exact=False)
    assert earlier.rows == [[str(number)]]


@pytest.mark.parametrize(
    ("number", "number_format"), [(0.5, "0.0#%"), (0.5, "[Red]0%"), (-7, "000")]
)
def test_percentage_or_padding_that_cannot_be_read_as_shown_is_refused(number, number_format):
    book = openpyxl.Workbook()
    book.active["A1"], book.active["A2"] = "v", number
    book.active["A2"].number_format = number_format
    notes = book.create_sheet("notes")  # Its first row is read too, to choose the sheet.
    notes["A1"], notes["A1"].number_format = number, number_format
    book.save("t.xlsx")
    terms = {"tasks": "t.xlsx"}
    with pytest.raises(ConfigError, match=r"t\.xlsx:2: .* format"):
        read_task_list(["{v}"], terms, lambda _: None)
    assert read_task_list(["{v}"], terms, lambda _: None, is_new=False).rows == [[str(number)]]


def raw_workbook(*cells, calculation='fullCalcOnLoad="1"', text=""):
    """Returns a column `v` with these cells, and `text` as a shared string, as XlsxWriter would."""
    with zipfile.ZipFile(io.BytesIO(workbook([["v"]]))) as source:
        parts = {name: source.read(name).decode() for name in source.namelist()}
    del parts["docProps/app.xml"]
    rows = "".join(f'<row r="{n}"><c r="A{n}"{cell}</c></row>' for n, cell in enumerate(cells, 2))
    kind = "application/vnd.openxmlformats-officedocument.spreadsheetml.sharedStrings+xml"
    strings = f'<Override PartName="/xl/sharedStrings.xml" ContentType="{kind}"/>'
    for name, old, new in (
        ("xl/worksheets/sheet2.xml", "</sheetData>", f"{rows}</sheetData>"),
        ("xl/workbook.xml", 'fullCalcOnLoad="1"', calculation),
        ("[Content_Types].xml", "</Types>", f"{strings}</Types>"),
    ):
        parts[name] = parts[name].replace(old, new)
    namespace = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
    parts["xl/sharedStrings.xml"] = f'<sst xmlns="{namespace}"><si><t>{text}</t></si></sst>'
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as target:
        for name, content in parts.items():
            target.writestr(name, content)
    return out.getvalue()


@pytest.mark.parametrize("formula", ["<f>== title ===</f>", '<f t="array" ref="A2">2+3</f>'])
def test_placeholder_result_of_a_formula_is_rejected(formula):
    with pytest.raises(ConfigError, match="the formula in A2 has no saved result"):
        read("t.xlsx", raw_workbook(f">{formula}<v>0</v>"), "{v}")


def test_calculated_and_supplied_results_are_read():
    zero, five = "><f>1-1</f><v>0</v>", "><f>2+3</f><v>5</v>"
    assert read("t.xlsx", raw_workbook(zero, calculation=""), "{v}").rows == [["0"]]
    warnings = []
    tasks = read("t.xlsx", raw_workbook(five, zero), "{v}", on_warning=warnings.append)
    assert tasks.rows == [["5"], ["0"]]
    assert ["A3 is read as 0" in text for text in warnings] == [True]


@pytest.mark.parametrize(
    ("saved", "text"),
    [
        ("_x001B_[0m", "\x1b[0m"),
        ("_x005F_x001B_", "_x001B_"),
        ("_xD83D__xDE00_", "\U0001f600"),
        ("a_x000D_\nimg_x1024_y", "a\nimg_x1024_y"),
    ],
)
def test_workbook_escapes_are_decoded_once(saved, text):
    cells = (' t="s"><v>0</v>', f' t="inlineStr"><is><t>{saved}</t></is>')
    tasks = read("t.xlsx", raw_workbook(*cells, text=saved), "{v}")
    assert tasks.rows == [[text], [text]]


def test_text_from_openpyxl_has_no_escapes():
    assert read("t.xlsx", workbook([["v"], ["tile_x0001_y"]]), "{v}").rows == [["tile_x0001_y"]]


@pytest.mark.parametrize("header", [["ID", "User Prompt"], ["id", "USER_PROMPT"]])
def test_header_in_another_case_is_recognized_and_kept(header):
    row, words = ["a1", "Fix it"], ["{id}", "--user_prompt={user_prompt}"]
    record = dict(zip(header, row, strict=True))
    text = f"{','.join(header)}\n{','.join(row)}"
    files = {
        "t.csv": text,
        "t.tsv": text.replace(",", "\t"),
        "pipe": text,
        "t.json": json.dumps([record]),
        "t.txt": json.dumps(record),
        "t.xlsx": workbook([["Notes"]], [header, row]),
    }
    lists = [read(name, content, *words) for name, content in files.items()]
    lists.append(read_task_list(words, {"tasks": [record]}, pytest.fail))
    assert [table(tasks) for tasks in lists] == [[header, row]] * len(lists)


def submitted(*words, **terms):
    terms["tasks"] = [{"ID": "1", "Name": "a", "Attempt": "b"}]
    work = build_submission(["agent", *words], terms, Address(socket="unused"), lambda _: None)
    assert work.tasks.columns == ["ID", "Name", "Attempt"]
    return work.process


def test_placeholders_take_the_spelling_of_their_columns():
    job = submitted("id=task-{id}", args=["{name}"], cwd="work/{id}", env={"A": "{name}"})
    assert job["command"] == ["agent", "id=task-{ID}", "{Name}"]
    assert (Path(job["folder"]).name, job["env"]) == ("{ID}", {"A": "{Name}"})


@pytest.mark.parametrize(
    "word",
    [
        "name = 1; print(f'{name}')",
        "[f'{name}' for name in x]",
        "${name}",
        "get $MAXWELL_TASK_NAME | jq '{name}'",
        "{attempt}",
    ],
)
def test_braces_that_are_not_a_placeholder_keep_their_spelling(word):
    assert submitted("{ID}", word, judge="grep {name}")["command"] == ["agent", "{ID}", word]


def test_case_is_ignored_only_where_that_leaves_one_reading():
    assert read("t.txt", "Task\nb", "{task}").rows == [["Task"], ["b"]]
    assert read("t.xlsx", workbook([["ID"], [1]], [["id"], [2]]), "{id}").rows == [["2"]]
    with pytest.raises(ConfigError, match="only nearly match the column 'Id'"):
        read("t.csv", "Id\n1", "{id}", "{ID}")


def test_value_of_a_step_does_not_make_a_table_of_one_task():
    task = json.dumps({"id": 1, "earlier": [{"model": "x"}]})
    terms = {"escalate": "model=a,b", "on_warning": lambda _: None}
    assert read("t.jsonl", task, "{id}", "{model}", **terms).columns == ["id", "earlier"]


RECORDS = [{"id": 1, "prompt": "café"}, {"id": 2, "prompt": "two"}]


@pytest.mark.parametrize(
    "content",
    [
        {"id": {"0": 1, "1": 2}, "prompt": {"0": "café", "1": "two"}},
        {"ID": {"a": 1}, "Prompt": {"a": "café"}},
        {"id": [1, 2], "prompt": ["café", "two"]},
        dict(enumerate(RECORDS)),
        dict(zip("ab", RECORDS, strict=True)),
        {"columns": ["id", "prompt"], "data": [[1, "café"]]},
        {"schema": {"fields": [{"name": "id"}]}, "data": RECORDS},
        {"tasks": RECORDS},
        {"id": "suite", "data": {"test": RECORDS}},
    ],
)
def test_table_in_one_json_object_is_refused(content):
    for name, indent in itertools.product(["t.json", "t.jsonl", "t.txt", "pipe"], [None, 2]):
        with pytest.raises(ConfigError, match="found one JSON object"):
            read(name, json.dumps(content, indent=indent), "{id}", "{prompt}")


@pytest.mark.parametrize(
    "task",
    [
        {"id": 1, "input": [{"id": 2, "role": "user"}]},
        {"input": [{"role": "user"}], "prompt": [{"role": "system"}]},
        {"input": [2, 1], "answer": [1, 2]},
        {"input": {"x": 1}, "answer": {"x": 2}},
    ],
)
def test_single_task_with_nested_values_still_runs(task):
    tasks = read("t.jsonl", json.dumps(task), "{input}", on_warning=lambda _: None)
    assert table(tasks) == [[*task], [*map(json.dumps, task.values())]]


def test_limits_apply_after_decompression():
    with pytest.raises(ConfigError, match="128 MiB"):
        read("t.gz", gzip.compress(bytes(1 << 20)) * 10_000)
    for xml, limit in (
        (bytes(129 << 20), "128 MiB"),
        (b"<row><c></c></row>" * 1_000_002, "1,000,000"),
    ):
        with zipfile.ZipFile(out := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("xl/worksheets/sheet1.xml", xml)
        with pytest.raises(ConfigError, match=limit):
            read("t.xlsx", out.getvalue())


@pytest.mark.slow
def test_oversize_list_takes_a_few_times_its_size(monkeypatch):
    monkeypatch.setattr("maxwell.client.task_lists.reader.LIST_BYTES_MAX", 1 << 20)
    rows = ({f"c{n}": str(n) for n in range(200)} for _ in itertools.count())
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match="a list is limited"):
            read_task_list([], {"tasks": rows}, pytest.fail)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "start", "repeated", "end", "problem"),
    [
        ("t.txt", "😀", "{x}\r\n", "", "t.txt: a list is limited"),
        ("t.csv", "a\n😀", "{x}\n", "", "t.csv: a list is limited"),
        ("t.tsv", 'a\tb\n"😀"', "\t{x}\n", "", "t.tsv: a list is limited"),
        ("t.jsonl", '"😀"\n', '"{x}"\n', "", "t.jsonl: a list is limited"),
        ("t.json", '[{"a":"😀"}', ',{"a":"{x}"}', "]", "t.json: a list is limited"),
        ("t.json", '["😀\\""', ',"{x}"', "]", "t.json: a list is limited"),
        ("t.json", '{"t":[{"a":"😀"}', ',{"a":"{x}"}', "]}", "found one JSON object"),
        ("t.txt", "😀", "{x}", "", "t.txt:1: a value exceeds"),
        ("t.csv", "a\n😀", "{x}", "", "t.csv:2: the task exceeds"),
        ("t.csv", "a\n😀", ',"{x}\n"', "", "t.csv:2: the task exceeds"),
        ("t.jsonl", '"😀', "{x}", '"', "t.jsonl:1: the task exceeds"),
        ("t.json", '["😀', "{x}", '"]', "t.json:1: invalid or large task"),
    ],
)
def test_an_emoji_does_not_multiply_the_memory_of_a_refusal(name, start, repeated, end, problem):
    size = Path(name).write_text(start + repeated.replace("{x}", "x" * 60) * 1_000_001 + end)
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match=problem):
            read_task_list([], {"tasks": name}, pytest.fail)
        assert tracemalloc.get_traced_memory()[1] < 3 * size
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_rows_and_line_numbers_continue_across_the_pieces_of_a_file(encoding):
    rows = [[f"{number}😀" + "x" * (number * 37 % 9_000)] for number in range(400)]
    rows[200] = ["\1" * 120_000]  # As JSON, it exceeds the usual window.
    for name, start, line, end in [
        ("t.txt", "\n", "{}\r\n\r\n".format, ""),
        ("t.csv", "task\n", '"{}"\r\n\r\n'.format, ""),
        ("t.jsonl", "\n", lambda value: json.dumps(value) + "\r\n\r\n", ""),
        ("t.json", "[\n", lambda value: json.dumps(value) + ",\r\n\r\n", "]"),
    ]:
        text = start + "".join(line(value) for (value,) in rows)
        assert read(name, (text + end).encode(encoding)).rows == rows
        with pytest.raises(ConfigError, match=f"{name}:802: a value exceeds"):
            read(name, (text + line("x" * 130_000) + end).encode(encoding))


def test_a_line_that_is_too_long_to_decode_does_not_become_two_tasks():
    with pytest.raises(ConfigError, match=":2: the task exceeds"):
        read("t.txt", "a\nb" + " " * (5 << 20) + "c")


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
    samples = [ARRAY, CLEAN, "sep=;\n" + SEMICOLONS, TABS, '{"id":1,"prompt":"\\u00e9"}\n' * 2]
    for _ in range(1500):
        data = bytearray(rng.choice(samples).encode())
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randrange(3)] = rng.choices(b'",;\t\n\r {}[\\d8\0\xff', k=2)
        name = rng.choice(["t.csv", "t.tsv", "t.jsonl", "t"])
        try:
            tasks = read(name, bytes(data), "{id}", on_warning=lambda _: None)
        except ConfigError as error:
            assert error.message.startswith((name, "tasks", "command"))  # noqa: PT017
        else:
            assert check_tasks(TaskTemplate(tasks.columns), tasks.rows).size_bytes
            accepted += 1
    assert accepted > 100
