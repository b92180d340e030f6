"""A published list without IDs, such as GSM8K, can be compared on, asked about and verified."""

import json
import shlex

import pytest

from support.program import assert_no_traceback, assert_refused, maxwell

ROWS = [
    {"question": f"Add {n} and {n}.", "answer": f"{n} + {n}\n#### {2 * n}", "level": n}
    for n in (1, 2, 3)
]


def cli(directory, line):
    done = maxwell(*shlex.split(line), cwd=directory, env={"MAXWELL_DATA_DIR": f"{directory}/data"})
    assert_no_traceback(done.err)
    return done


def write_list(path, rows):
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return path


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Has a shuffled pilot of two models in `run`, and its copy in `public`."""
    directory = tmp_path_factory.mktemp("published")
    write_list(directory / "test.jsonl", ROWS)
    (directory / "judge.sh").write_text('test -n "$MAXWELL_TASK_ANSWER"\n')
    cli(
        directory,
        "run --name=gsm --out=run --tasks=test.jsonl --tasks-max=2 --shuffle=1 "
        "--vary=model=small,large --judge='sh judge.sh' -- echo {model} {question}",
    )
    assert cli(directory, "report --run=run --share=public").code == 0
    return directory


def test_answer_key_that_only_a_script_reads_is_judge_only(directory):
    (run,) = json.loads((directory / "run/history.json").read_text())["runs"]
    assert run["options"]["judge_only"] == ["answer"]


def test_number_of_a_task_lists_its_job_for_each_model(directory):
    done = cli(directory, "why 2 --run=public")
    assert_refused(done, 1, "task 2 has 2 jobs", "gsm-3 (model=small), gsm-4 (model=large)")
    assert "has 2 jobs" not in cli(directory, "why 4 --run=public").err


def test_audit_confirms_the_list_in_any_format_and_names_added_columns(directory, tmp_path):
    lines = [f'{row["question"]},"{row["answer"]}"\r\n' for row in ROWS]
    (tmp_path / "excel.csv").write_bytes("".join(["\ufeffquestion,answer\r\n", *lines]).encode())
    for path, other in (("test.jsonl", ""), (tmp_path / "excel.csv", "'level', ")):
        added = f"{other}'model', 'repetition'"
        audit = json.loads(cli(directory, f"audit public --tasks={path} --json").out)
        assert audit["ok"], audit["violation"]
        (detail,) = [check["detail"] for check in audit["checks"] if check["name"] == "tasks"]
        assert detail == f"the batch has the 3 tasks of {path}, and adds the columns: {added}"


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([*ROWS, ROWS[0]], "has 4 tasks, but the batch has 3"),
        (ROWS[::-1], "'gsm-1' has another 'question' than task 1"),
        ([*ROWS[:2], ROWS[2] | {"answer": "7"}], "in the withheld 'answer'"),
        ([*ROWS[:2], ROWS[2] | {"level": 7}], "'gsm-5' has another 'level' than task 3"),
        ([row | {"unit": "m"} for row in ROWS], "the batch lacks the column 'unit'"),
    ],
)
def test_audit_fails_for_another_list(directory, tmp_path, rows, message):
    done = cli(directory, f"audit public --tasks={write_list(tmp_path / 'other.jsonl', rows)}")
    assert done.code == 1
    assert "MX1613" in done.err
    shown = " ".join(done.out.decode().split())
    assert "audit failed" in shown
    assert message in shown
    assert "solved" not in shown


def test_audit_refuses_a_missing_list_and_a_run_without_tasks(directory):
    assert_refused(cli(directory, "audit public --tasks=missing.csv"), 2, "missing.csv")
    assert cli(directory, "run --out=single -- true").code == 0
    assert_refused(cli(directory, "audit single --tasks=test.jsonl"), 2, "--tasks requires a batch")


@pytest.mark.parametrize(
    ("text", "variable"),
    [("question,answer\n1,2\n3,4\n", "Q={question}"), ('{"n": 1}\n{"n": 2}\n', "Q={task}")],
)
def test_audit_finds_the_format_that_a_variable_selected(tmp_path, text, variable):
    (tmp_path / "list").write_text(text)
    assert cli(tmp_path, f"run --out=run --tasks=list --env={variable} -- true").code == 0
    done = cli(tmp_path, "audit run --tasks=list")
    assert done.code == 0, done.err
    assert "the batch has the 2 tasks of list" in done.out.decode()


@pytest.mark.parametrize(("stored", "given"), [("null", None), (None, "null")])
def test_text_null_differs_from_an_empty_value(tmp_path, stored, given):
    for name, hint in (("stored", stored), ("given", given)):
        write_list(tmp_path / f"{name}.jsonl", [{"id": "a", "hint": hint}])
    assert cli(tmp_path, "run --out=run --tasks=stored.jsonl -- echo {hint}").code == 0
    assert cli(tmp_path, "audit run --tasks=stored.jsonl").code == 0
    audit = json.loads(cli(tmp_path, "audit run --tasks=given.jsonl --json").out)
    assert not audit["ok"]
    assert "changes or repeats 'a'" in cli(tmp_path, "resume --run=run --tasks=given.jsonl").err
