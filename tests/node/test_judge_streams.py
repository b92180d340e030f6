"""A judge's input comes from a log, its output is summarised, and its errors are no verdicts."""

import io
import subprocess
import sys

import pytest

from maxwell.engine.core.judge_output import TAIL_LENGTH_MAX, JudgeOutput
from maxwell.node.storage.judge_input import OutputLostError, copy_kept_stdout
from maxwell.records.exit_status import ExitStatus
from maxwell.records.judge_rules import judged_task_status
from maxwell.records.judging import CLEAN_EXIT, KeptAttempt
from maxwell.records.log_files import NOTE, STDERR, STDOUT, LogWriter
from maxwell.records.model_bill import ModelBill

SEGMENT = b"x" * 1_000


def input_from_copy(directory, *frames):
    logs = LogWriter(directory, bytes_max=len(SEGMENT))
    for stream, data in frames:
        logs.write(1, stream, data)
    logs.begin_with(2, logs.path(1))
    size = sum(len(data) for _, data in frames)
    kept = KeptAttempt(number=1, command_exit=CLEAN_EXIT, log=str(logs.path(2)), log_bytes=size)
    copy_kept_stdout(kept, target := io.BytesIO())
    return target.getvalue()


def test_rotated_log_of_an_earlier_release_is_read_if_it_has_the_whole_answer(tmp_path):
    frames = [*[(STDERR, SEGMENT)] * 3, (STDOUT, SEGMENT), (STDOUT, b"42")]
    assert input_from_copy(tmp_path, *frames) == SEGMENT + b"42"


@pytest.mark.parametrize(
    "later", [[(STDOUT, SEGMENT)] * 3, [(STDERR, SEGMENT)] * 3, [(NOTE, b"full disk")]]
)
def test_displaced_or_incomplete_output_is_lost(tmp_path, later):
    with pytest.raises(OutputLostError):
        input_from_copy(tmp_path, (STDOUT, b"42"), *later)


def test_traceback_is_reduced_to_its_place_and_error(tmp_path):
    (judge := tmp_path / "judge.py").write_text("def check():\n    return {}['answer']\ncheck()\n")
    output = JudgeOutput([])
    output.add(subprocess.run([sys.executable, judge], capture_output=True, check=False).stderr)
    assert output.tail() == f"{judge}:2: KeyError: 'answer'"


def test_digest_depends_neither_on_the_directory_nor_on_the_chunks():
    whole, split = JudgeOutput(["/runs/a"]), JudgeOutput(["/runs/long"])
    whole.add(b"no /runs/a/x\nin /runs/a")
    for byte in b"no /runs/long/x\nin /runs/long":
        split.add(bytes([byte]))
    assert whole.digest() == split.digest()
    split.add(b"!")
    assert whole.digest() != split.digest()


def test_digest_ignores_the_duration_of_a_test_run_but_not_its_counts():
    def digest(text):
        (output := JudgeOutput([])).add(text)
        return output.digest()

    assert digest(b"1 error in 0.01s\n") == digest(b"1 error in 12.34s\n")
    assert digest(b"1 failed in 0.01s\n") != digest(b"2 failed in 0.01s\n")


def test_tail_is_short_and_printable():
    output = JudgeOutput([])
    output.add(b"x" * 100_000 + b"\x1b\nend\n")
    assert output.tail() == "…" + "x" * (TAIL_LENGTH_MAX - 5) + " end"


@pytest.mark.parametrize(
    ("command", "judge", "calls", "expected"),
    [
        (0, 1, {}, ("wrong_answer", 1)),
        (3, 1, {}, ("exited", 3)),
        (3, 75, {}, ("judge_failed", 75)),
        (0, 1, {"last_error": "503"}, ("judge_failed", 1)),
        (0, 1, {"error": "503"}, ("wrong_answer", 1)),
        (0, 1, {"last_error": "400 context_length_exceeded"}, ("wrong_answer", 1)),
        (0, 1, {"last_error": "400 unsupported_value"}, ("judge_failed", 1)),
        (0, 1, {"truncated": 1}, ("judge_failed", 1)),
        (0, 1, {"refused": 1}, ("judge_failed", 1)),
        (3, 0, {"refused": 1}, ("exited", 0)),
        (3, 0, {"truncated": 1}, ("judge_failed", None)),
    ],
)
def test_error_in_a_task_is_no_wrong_answer(command, judge, calls, expected):
    exits = [ExitStatus("finished", "exited", "", code) for code in (command, judge)]
    bill = ModelBill(provider="openai", model="gpt-5", calls=1, **calls)
    status = judged_task_status(*exits, [bill])
    assert (status.cause, status.exit_code) == expected
