"""Splits logs into the outputs of a job and of its judge, and exports them as text."""

import csv
import io
import json
import random
import tracemalloc

import pytest

from maxwell.batch.views.task_table import TaskTable
from maxwell.records.api.output_text import shortened
from maxwell.records.api.task_outputs import LogSplitter, judging_notice, read_outputs, split_log
from maxwell.records.judging import AttemptWork
from maxwell.records.log_files import NOTE, STDERR, STDOUT, LogWriter
from maxwell.records.task_results import Task, TaskAttempt, TaskOutputs, TaskResult

JUDGED = TaskAttempt(number=1, verdict="unsolved", pid=7, work=AttemptWork())
ANSWER, WARNING, START = (STDOUT, b"42\n"), (STDERR, b"slow\n"), (STDERR, b"")
NO, YES, AGAIN = (STDERR, b"no\n"), (STDERR, b"yes\n"), (STDERR, judging_notice(1))
GAP = (NOTE, b"disk full\n")


def task_with(job, judge=""):
    outputs = TaskOutputs(job=job, judge=judge)
    return Task(index=1, name="b-1", result=TaskResult(outcome="failed"), outputs=outputs)


def csv_cells(task):
    (row,) = csv.reader(io.StringIO(TaskTable([]).csv_rows([task]).decode(), newline=""))
    return row[-2:]


@pytest.mark.parametrize(
    ("frames", "job", "errors", "judge"),
    [
        ([], "", "", ""),
        ([ANSWER], "42\n", "", ""),
        ([ANSWER, WARNING, START], "42\n", "slow\n", ""),
        ([WARNING, ANSWER, START, NO], "42\n", "slow\n", "no\n"),
        ([ANSWER, START, NO, AGAIN, START, YES], "42\n", "", "yes\n"),
        ([ANSWER, START, NO, AGAIN, START], "42\n", "", ""),
        ([AGAIN, YES, ANSWER, START], "42\n", "", ""),  # The job imitates a judge.
        ([ANSWER, START, NO, GAP], "42\n", "", "no\n[maxwell: disk full]\n"),
        ([(STDOUT, b"\xc3"), (STDOUT, b"\xa9\xff")], "é\\xff", "", ""),
        # Earlier releases:
        ([WARNING, ANSWER], "42\n", "slow\n", ""),
        ([ANSWER, NO], "42\n", "", "[maxwell: this may begin with the job's standard error]\nno\n"),
        ([ANSWER, AGAIN, YES], "42\n", "", "yes\n"),
    ],
)
def test_log_is_split_at_the_judges_start(frames, job, errors, judge):
    expected = TaskOutputs(job=job, job_errors=errors, judge=judge)
    assert split_log(frames, JUDGED, has_judge=True) == expected


def test_job_without_a_judge_keeps_all_of_its_errors():
    outputs = split_log([ANSWER, AGAIN], JUDGED, has_judge=False)
    assert outputs == TaskOutputs(job="42\n", job_errors=AGAIN[1].decode())


def test_rejection_by_release_0_4_0_has_its_judges_output():
    attempt = TaskAttempt(number=1, verdict="unsolved", reason="its judge rejected it")
    assert split_log([ANSWER, NO], attempt, has_judge=False).judge.endswith("]\nno\n")


def test_any_frames_keep_the_whole_answer():
    generator = random.Random(1)
    for _ in range(500):
        frames = generator.choices([ANSWER, WARNING, START, NO, AGAIN], k=generator.randrange(8))
        assert split_log(frames, JUDGED, has_judge=True).job == "42\n" * frames.count(ANSWER)


def test_output_is_shortened_alike_as_it_arrives_afterwards_and_twice():
    generator = random.Random(1)
    for _ in range(500):
        sizes = generator.choices(range(40), k=generator.randrange(12))
        frames = [(STDOUT, bytes(generator.choices(b"a\n\xc3\xa9", k=size))) for size in sizes]
        whole = b"".join(data for _, data in frames).decode(errors="backslashreplace")
        splitter = LogSplitter(JUDGED, has_judge=True, length_max=100)
        splitter.add(frames)
        short = splitter.finish().job
        assert short == shortened(whole, 100) == shortened(short, 100)


def test_ends_of_a_long_answer_take_little_memory(tmp_path):
    writer = LogWriter(tmp_path)
    for _ in range(160):
        writer.write(7, STDOUT, bytes(64 << 10))
    tracemalloc.start()
    read_outputs(writer.path(7), JUDGED, has_judge=True, length_max=1_000)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 1 << 20


@pytest.mark.parametrize("floods", [STDOUT, STDERR])
def test_rotation_is_marked_in_each_output_that_lost_text(tmp_path, floods):
    writer = LogWriter(tmp_path, bytes_max=200)
    for stream, data in (ANSWER, START, NO):
        for _ in range(100 if stream == floods and data else 1):
            writer.write(7, stream, data)
    outputs = read_outputs(writer.path(7), JUDGED, has_judge=True)
    assert outputs.job.startswith("[maxwell: log rotated: skipped ")
    assert outputs.judge.endswith("no\n")
    assert ("log rotated" in outputs.judge) == (floods == STDERR)


def test_deleted_log_differs_from_a_silent_job(tmp_path):
    assert read_outputs(tmp_path / "7.log", JUDGED, has_judge=False) == TaskOutputs()
    deleted = read_outputs(tmp_path / "7.log", JUDGED, has_judge=False, logged_bytes=3)
    assert deleted.job == "[maxwell: the rest of the log is missing]\n"


@pytest.mark.parametrize(
    ("output", "cell"),
    [
        ("42\r\n", "42"),
        ("-2\n", "-2"),
        ("-2+A1", "'-2+A1"),
        ("=HYPERLINK(1)", "'=HYPERLINK(1)"),
        ('<b>,"\r\n\té', '<b>,"\r\n\té'),
        ("a\x1b[2J\0\x9b\u202e\rb", "a\\x1b[2J\\x00\\x9b\\u202e\\rb"),
        ("a" * 1_000, "a" * 1_000),
        ("a" * 2_000 + "z", "a" * 500 + "[maxwell: 1,001 characters omitted]" + "a" * 499 + "z"),
    ],
)
def test_csv_has_inert_text_and_json_all_of_it(output, cell):
    task = task_with(output, output)
    assert csv_cells(task) == [cell, cell]
    line = TaskTable([]).json_row(task).decode()
    assert line.isprintable()
    assert list(json.loads(line).items())[-2:] == [("job_output", output), ("judge_output", output)]


def test_output_columns_come_last_and_rename_no_input():
    header = TaskTable(["job_output"], grade_floor=0.0).header
    assert (header[2], *header[-3:]) == (
        "job_output",
        "grade",
        "maxwell_job_output",
        "judge_output",
    )
