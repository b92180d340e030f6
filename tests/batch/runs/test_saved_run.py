"""A saved run opens without a node or a seal, and as untrusted input.

The run is that of release 0.4.0: as it was saved, and with the plain files of a save today.
"""

import gzip
import json
import lzma
import os
import random
import shutil
import sqlite3
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import pytest

from maxwell.batch.runs.export import export_run
from maxwell.batch.runs.results import RunStatus
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.cli import main
from maxwell.engine.job_status import ExitedProcess
from maxwell.errors import ConfigError
from maxwell.records.log_files import NOTE, STDOUT, LogWriter, frame
from maxwell.records.run_directory import RunDirectory
from maxwell.records.run_files import RunFiles
from maxwell.records.task_results import Task
from support.program import CliResult, assert_no_traceback, assert_refused
from support.sizes import sized

RELEASED = Path(__file__).parents[2] / "released/db02973/batch"
COMMANDS = [
    "why",
    "why --json",
    "why b",
    "why eval-2 -v",
    "logs eval-2",
    "logs eval-2 --previous",
    "calls",
    "calls --by model",
    "report",
    "report --csv",
    "report --by needs",
]
FRAMING = ("sizes", "name", "index", "batch")
ESCAPE = "\x1b[2J\x9b"


@pytest.fixture
def old(tmp_path):
    run = shutil.copytree(RELEASED, tmp_path / "run")
    for packed in list(run.rglob("*.xz")):
        packed.with_suffix("").write_bytes(lzma.decompress(packed.read_bytes()))
        packed.unlink()
    return run


@pytest.fixture
def new(old):
    export_run(old)
    for database in old.glob("node/*.db"):
        database.unlink()
    return old


@pytest.fixture
def ask(tmp_path, capsysbinary, monkeypatch):
    """Runs a command on the run in this process, which must start no other."""
    monkeypatch.setattr(subprocess.Popen, "__init__", lambda *_, **__: pytest.fail("a process"))

    def run(line):
        code = main([*line.split(), "--run", str(tmp_path / "run")])
        out, err = capsysbinary.readouterr()
        assert_no_traceback(err.decode())
        return CliResult(code, out, err.decode())

    return run


def snapshot(directory):
    return {path: path.stat().st_mtime_ns for path in [directory, *directory.rglob("*")]}


def edit_lines(run, name, edit):
    """Changes a file of results, and conceals that as anyone can."""
    records = [json.loads(line) for line in (run / name).read_text().splitlines()]
    edit(records)
    (run / name).write_text("".join(f"{json.dumps(record)}\n" for record in records))
    if name != "saved/status.json":
        size = {name: (run / name).stat().st_size}
        edit_lines(run, "saved/status.json", lambda lines: lines[0]["sizes"].update(size))


def inline_details(run, jobs):
    """Gives the lines of jobs the form that they have in release 0.6.0."""
    lines = gzip.decompress((run / "saved/details.jsonl.gz").read_bytes()).splitlines()
    for job, line in zip(jobs, lines, strict=True):
        del job["details"]
        job.update(json.loads(line))


def test_plain_files_and_databases_give_the_same_answers_and_stay_untouched(old, ask):
    before = snapshot(old)
    derived = [ask(line) for line in COMMANDS]
    assert snapshot(old) == before
    assert [done.code for done in derived] == [0] * len(COMMANDS)
    assert b"2 solved" in derived[0].out
    assert ask("logs b").out == b"b large 2 large 2\n"
    assert len(ask("calls --json").out.splitlines()) == 5

    export_run(old)
    for database in old.glob("node/*.db"):
        database.unlink()
    before = snapshot(old)
    assert [ask(line) for line in COMMANDS] == derived
    assert snapshot(old) == before


def test_commits_that_are_only_in_the_write_ahead_log_are_read(old, tmp_path):
    with closing(sqlite3.connect(old / "node/node.db")) as database:
        database.execute("UPDATE batch_tasks SET value = replace(value, '\"a\"', '\"z\"')")
        database.commit()
        copy = shutil.copytree(old, tmp_path / "copy")
    before = snapshot(copy)
    with SavedRun(copy) as run:
        assert [task.values["id"] for task in run.tasks()] == ["z", "b", "c", "d"]
    assert snapshot(copy) == before


@pytest.mark.parametrize("kind", ["link", "fifo"])
@pytest.mark.parametrize(
    ("form", "name"),
    [
        ("new", "batch.json"),
        ("new", "saved"),
        ("new", "saved/status.json"),
        ("new", "saved/tasks.jsonl"),
        ("new", "saved/jobs.jsonl"),
        ("new", "node"),
        ("new", "node/logs"),
        ("new", "node/logs/2.log"),
        ("old", "node/node.db"),
        ("old", "node/exited.db"),
    ],
)
def test_link_or_fifo_is_refused(request, tmp_path, ask, form, name, kind):
    path = request.getfixturevalue(form) / name
    outside = path.rename(tmp_path / "outside")
    path.symlink_to(outside) if kind == "link" else os.mkfifo(path)
    done = ask("report --csv")
    assert_refused(done, 2, "MX1002", path.name)


@pytest.mark.parametrize("name", ["../outside", "/etc/passwd", "a/../../outside", "a/", "a\0"])
def test_name_cannot_leave_the_directory(tmp_path, name):
    (tmp_path / "outside").touch()
    (tmp_path / "run/a").mkdir(parents=True)
    with RunFiles(tmp_path / "run") as files, pytest.raises(ConfigError, match="not a path inside"):
        files.read(name, 100)


@pytest.mark.parametrize("size", [0, 20, 1 << 40])
@pytest.mark.parametrize(
    "name", ["batch.json", "saved/status.json", "saved/tasks.jsonl", "saved/jobs.jsonl"]
)
def test_truncated_or_huge_file_is_refused(new, ask, name, size):
    os.truncate(new / name, size)
    assert_refused(ask("report"), 2, "MX1002", name)


def test_huge_log_is_refused(new, ask):
    os.truncate(new / "node/logs/2.log", 1 << 29)
    assert_refused(ask("report --csv"), 2, "2.log", "larger than")


def test_save_follows_no_link_and_keeps_other_files(old, tmp_path):
    (tmp_path / "outside").mkdir()
    (old / "saved").symlink_to(tmp_path / "outside")
    export_run(old)
    (old / "saved/notes").touch()
    (old / "saved/jobs.jsonl").unlink()
    (old / "saved/jobs.jsonl").symlink_to(tmp_path / "outside/file")
    export_run(old)
    assert (old / "saved/notes").exists()
    assert not list((tmp_path / "outside").iterdir())


def test_endless_line_is_refused(new, ask):
    os.truncate(new / "saved/jobs.jsonl", 1 << 40)
    size = {"saved/jobs.jsonl": 1 << 40}
    edit_lines(new, "saved/status.json", lambda lines: lines[0]["sizes"].update(size))
    assert_refused(ask("logs eval-1"), 2, "too long")


@pytest.mark.parametrize("seed", range(10))
def test_damaged_details_give_an_error(new, ask, seed):
    draw, path = random.Random(seed), new / "saved/details.jsonl.gz"
    data = bytearray(path.read_bytes())
    place = draw.randrange(10, len(data) - 1)
    data[place:] = draw.choice([b"", draw.randbytes(1) + b"?" + data[place + 2 :]])
    path.write_bytes(data)
    assert_refused(ask("why eval-2"), 2, "details.jsonl.gz")


def test_newer_format_asks_for_an_upgrade(new, ask):
    edit_lines(new, "saved/status.json", lambda lines: lines[0].update(schema="maxwell.results/2"))
    assert_refused(ask("why"), 2, "MX2009", "upgrade")


def test_missing_task_is_refused(new, ask):
    edit_lines(new, "saved/tasks.jsonl", lambda tasks: tasks.pop())
    assert_refused(ask("report --by needs"), 2, "task 4 is missing")


def test_number_of_a_task_suggests_its_job(new, ask):
    assert "did you mean 'eval-3'?" in ask("why 3").err
    for name in ("5", "0", "x-3"):
        assert "expected one of: eval" in ask(f"why {name}").err


def test_missing_logs_are_marked(new, ask):
    shutil.rmtree(new / "node")
    assert "log is missing" in json.loads(ask("report --json").out)[0]["job_output"]
    assert "eval-1: its call log is missing" in ask("calls").err


@pytest.mark.parametrize("tail", [b"\1\0", b"\1\xff\xff\xff\xffx", b"\7\0\0\0\0", bytes(1 << 20)])
def test_damaged_log_ends_with_a_note(new, tail):
    (new / "node/logs/2.log").write_bytes(frame(STDOUT, b"so far") + tail)
    with SavedRun(new) as run:
        assert list(run.frames(2)) == [
            (STDOUT, b"so far"),
            (NOTE, b"the rest of this log is damaged\n"),
        ]


def test_rotated_log_says_how_much_is_gone(new):
    writer = LogWriter(new / "node/logs", bytes_max=200)
    for letter in b"abcd":
        writer.write(99, STDOUT, bytes([letter]) * 195)
    with SavedRun(new) as run:
        assert list(run.frames(99)) == [
            (NOTE, b"log rotated: skipped 400 bytes of older output\n"),
            (STDOUT, b"c" * 195),
            (STDOUT, b"d" * 195),
        ]


ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


@pytest.mark.parametrize(
    "script",
    [
        f"DROP TABLE ended; CREATE VIEW ended AS {ENDLESS} SELECT i AS key, i AS value FROM n",
        "DROP TABLE ended; CREATE TABLE ended (key, value AS (zeroblob(1e9)))",
        "DROP TABLE ended",
        "DELETE FROM batch_tasks",
        "DELETE FROM batch_records",
        "DELETE FROM batch_results",
        "UPDATE ended SET value = 7",
        "UPDATE task_results SET value = '[]'",
        "UPDATE batch_results SET value = replace(value, '\"count\":4', '\"count\":4000000000')",
    ],
)
def test_crafted_database_is_refused(old, ask, script):
    with closing(sqlite3.connect(old / "node/node.db")) as database:
        database.executescript(script)
    assert_refused(ask("report"), 2, "MX1002", "node.db")


def test_unsaved_run_of_another_user_is_read_without_waiting(new, ask):
    file = json.loads((new / "batch.json").read_text()) | {"node_id": "0123456789ab"}
    (new / "batch.json").write_text(json.dumps(file))
    other_command = RunDirectory(new)
    other_command.lock()
    assert ask("why").code == 0
    other_command.release()


@pytest.mark.parametrize("line", ["report --csv", "report --csv --by needs"])
def test_csv_is_exact_except_on_a_terminal(new, ask, monkeypatch, line):
    edit_lines(new, "saved/tasks.jsonl", lambda tasks: tasks[0]["values"].update(needs=ESCAPE))
    assert ESCAPE.encode() in ask(line).out
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert rb"\x1b[2J\x9b" in ask(line).out


@pytest.mark.parametrize("line", ["report --json", "report --json --by needs"])
def test_json_has_no_character_that_a_terminal_obeys(new, ask, line):
    edit_lines(new, "saved/tasks.jsonl", lambda tasks: tasks[0]["values"].update(needs=ESCAPE))
    assert rb"\u001b[2J\u009b" in ask(line).out


def leaves(value):
    """Yields the container and the key of everything in a JSON value."""
    for key in list(value) if isinstance(value, dict) else range(len(value)):
        yield value, key
        if isinstance(value[key], dict | list):
            yield from leaves(value[key])


def hostile(value, draw):
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return draw.choice([0, -1, 7, 10**9, 2**63, -(2**63), 10**400])
    if isinstance(value, str):
        return draw.choice([value + ESCAPE, value + ESCAPE, "", "../../x", "[/bold]", "\0"])
    return type(value)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(small=20, large=1_000)))
def test_edited_results_give_plain_text_or_an_error(new, ask, seed):
    draw = random.Random(seed)

    def edit(records, kind):
        for record in records:
            for container, key in list(leaves(record)):
                if draw.random() > share or key in FRAMING or "/" in str(key):
                    continue
                original, container[key] = container[key], hostile(container[key], draw)
                try:  # Wrong types are refused at once, which would hide the other changes.
                    msgspec.convert(record, kind, str_keys=True)
                except msgspec.ValidationError:
                    container[key] = original

    share = draw.choice([0.01, 0.05, 0.3])
    edit_lines(new, "saved/tasks.jsonl", partial(edit, kind=Task))
    edit_lines(new, "saved/jobs.jsonl", partial(inline_details, new))
    edit_lines(new, "saved/jobs.jsonl", partial(edit, kind=ExitedProcess))
    edit_lines(new, "saved/status.json", partial(edit, kind=RunStatus))
    for line in COMMANDS:
        done = ask(line)
        if done.code:
            assert "error: " in done.err
        shown = done.err + ("" if "--csv" in line else done.out.decode())
        assert not set(shown) & set("\x1b\x9b\0"), line


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(small=20, large=1_000)))
def test_corrupt_database_gives_results_or_an_error(old, ask, seed):
    draw = random.Random(seed)
    path = old / "node" / draw.choice(["node.db", "exited.db"])
    data = bytearray(path.read_bytes())
    for _ in range(draw.choice([3, 30])):
        page = draw.randrange(len(data) // 4096)
        data[page * 4096 + draw.choice([draw.randrange(20), draw.randrange(4096)])] ^= 0xFF
    path.write_bytes(data)
    for line in COMMANDS:
        if (done := ask(line)).code:
            assert "error: " in done.err
