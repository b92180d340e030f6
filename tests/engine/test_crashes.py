"""A crash is told apart from a failed assertion and from a test runner's report."""

import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.engine.core.crashes import ERROR_LENGTH_MAX, crash_of, error_of
from maxwell.engine.core.judge_output import END_BYTES_MAX

UNITTEST = """import unittest
class Test(unittest.TestCase):
    def test(self): missing
unittest.main()"""
GROUP = """try: missing
except NameError as error: errors = [error]
raise ExceptionGroup("tasks", errors)"""
NODE = """/judge.js:1
x
^

{}: x is not defined
    at Object.<anonymous> (/judge.js:1:1)
    at node:internal/main/run_main_module:28:49

Node.js v20.11.0
"""
JAVA = 'Exception in thread "main" java.lang.{}\n\tat Judge.main(Judge.java:3)\n'
RUST = "thread 'main' panicked at src/main.rs:2:5:\n{}\nnote: run with `RUST_BACKTRACE=1`\n"


def crash_of_command(*command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    assert done.returncode
    return crash_of(done.stdout.decode(), done.returncode)


@pytest.mark.parametrize(
    ("arguments", "crash"),
    [
        (["-c", "{}['answer']"], "KeyError"),
        (["-c", "def"], "SyntaxError"),
        (["-c", "import json; json.loads('')"], "json.decoder.JSONDecodeError"),
        (["-c", "try: assert 0\nexcept AssertionError: missing"], "NameError"),
        (["-c", "try: missing\nexcept NameError: assert 0"], ""),
        (["-c", "assert 0, 'KeyError: wrong'"], ""),
        (["-c", "raise SystemExit('ValueError: wrong')"], ""),
        (["-c", UNITTEST], ""),
        (["-m", "missing"], "a missing script or module"),
        (["/missing.py"], "a missing script or module"),
    ],
)
def test_python(arguments, crash):
    assert crash_of_command(sys.executable, "-IS", *arguments) == crash


@pytest.mark.parametrize(
    ("script", "crash"),
    [
        ("missing | grep -q 42", "a missing command, missing"),
        ("echo '42: not found'; false", ""),
        ("sh -c 'kill -FPE $$'; exit", "SIGFPE"),
    ],
)
def test_shell(script, crash):
    assert crash_of_command("/bin/sh", "-c", f"ulimit -c 0; {script}") == crash


@pytest.mark.parametrize(
    ("output", "crash"),
    [
        (NODE.format("ReferenceError"), "ReferenceError"),
        (NODE.format("AssertionError [ERR_ASSERTION]"), ""),
        (JAVA.format("NullPointerException"), "java.lang.NullPointerException"),
        (JAVA.format("AssertionError: wrong"), ""),
        ("judge.rb:1:in `/': divided by 0 (ZeroDivisionError)\n", "ZeroDivisionError"),
        ("panic: runtime error: index out of range [1] with length 0\n", "a runtime error"),
        (RUST.format("called `Option::unwrap()` on a `None` value"), "a panic"),
        (RUST.format("assertion failed: is_right"), ""),
    ],
)
def test_other_languages(output, crash):
    assert crash_of(output, 1) == crash


@pytest.mark.parametrize(
    ("code", "line", "kind"),
    [
        ("import missing", "ModuleNotFoundError: No module named 'missing'", "setup"),
        ("import os; os.environ['NO_KEY']", "KeyError: 'NO_KEY'", "variable"),
        ("import os; os.environ['MAXWELL_TASK_KEY']", "KeyError: 'MAXWELL_TASK_KEY'", "setup"),
        ("{}['text']", "KeyError: 'text'", "crash"),
        ("[].get", "AttributeError: 'list' object has no attribute 'get'", "crash"),
        ("None.group", "AttributeError: 'NoneType' object has no attribute 'group'", "answer"),
        ("int('no')", "ValueError: invalid literal for int() with base 10: 'no'", "answer"),
        ("exec('import missing')", "ModuleNotFoundError: No module named 'missing'", "answer"),
        ("raise OSError('first\\nsecond')", "OSError: first", "crash"),
        (GROUP, "NameError: name 'missing' is not defined", "setup"),
        ("raise SystemExit('one\\ngave up\\n')", "gave up", ""),
        ("import sys; sys.argv[1]", "IndexError: list index out of range", "setup"),
        ("[][1]", "IndexError: list index out of range", "answer"),
    ],
)
def test_error_of_python(tmp_path, code, line, kind):
    (tmp_path / "agent.py").write_text(code)
    command = [sys.executable, "-IS", tmp_path / "agent.py"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert error_of(done.stderr, done.returncode) == (line, kind)


@pytest.mark.parametrize(
    ("script", "kind"),
    [
        ("set -u; echo $NO_KEY", "variable"),
        ("missing", "setup"),
        ("grep a /missing", "crash"),
        ("grep a missing.txt", "work"),
    ],
)
def test_error_of_shell(script, kind):
    command = ["/bin/sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert error_of(done.stderr, done.returncode) == (done.stderr.strip(), kind)


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("Please set the environment variable SEARCH_KEY", "variable"),
        ("SEARCH_KEY is not set", "variable"),
        ("USER_AGENT environment variable not set, consider setting it to identify you.", ""),
        ("- Explicitly set the environment variable TOKENIZERS_PARALLELISM=(true | false)", ""),
        ("WARNING: HF_TOKEN is not set", ""),
        ("Error: expected 4, got 3", ""),
        ("SyntaxError: invalid syntax (<string>, line 1)", "answer"),
    ],
)
def test_message_without_a_traceback(line, kind):
    assert error_of(f"{line}\n", 1) == (line, kind)


@pytest.mark.parametrize(
    ("program", "answer", "kind"),
    [
        ("Here is the code:\nassert f()", "Here is the code:\n", "answer"),
        ("import missing\nassert f()", "import missing\n", "answer"),
        ("```python\nassert f()", "", "answer"),
        ("f = int\nassert f(", "f = int\n", "setup"),
    ],
)
def test_error_in_the_code_of_an_answer_is_not_the_judges(tmp_path, program, answer, kind):
    (tmp_path / "program.py").write_text(program)
    command = [sys.executable, "-IS", tmp_path / "program.py"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert error_of(done.stderr, done.returncode, answer)[1] == kind


@pytest.mark.parametrize(
    ("code", "answer", "kind"),
    [
        ("int(answer)", "It is 18.\n", "answer"),
        ("int(answer)", "", "answer"),
        ("float(answer.lower().replace(',', ''))", "About 1,250\nor so\n", "answer"),
        ("int(answer.split()[-1])", "word " * 5_000 + "end", "answer"),
        ("{}[answer.strip()]", "red\n", "answer"),
        ("raise ValueError(f'expected 18, got {answer.strip()}')", "17\n", "answer"),
        ("_, number = answer.split(':')", "17\n", "answer"),
        ("json.loads(answer)", "It is 18.\n", "answer"),
        ("float(answer.replace('$', ''))", "about $5\n", "answer"),
        ("int('#### 18')", "18\n", "setup"),
        ("int('1,000')", "1000\n", "setup"),
        ("{}['Paris']", "Paris\n", "setup"),
        ("int('\\nso it is 7')", "18\n", "setup"),
        ("int('#### 18')", "10\n", "setup"),
        ("raise ValueError('no rubric')", "18\n", "crash"),
        ("json.loads('#### 18')", "18\n", "crash"),
        ("os.environ['PATH'].split('####')[1]", "18\n", "setup"),
    ],
)
def test_judges_error_is_about_the_answer_only_if_it_can_be(tmp_path, code, answer, kind):
    (tmp_path / "judge.py").write_text(f"import json, os, sys\nanswer = sys.stdin.read()\n{code}")
    command = [sys.executable, "-IS", tmp_path / "judge.py"]
    done = subprocess.run(command, input=answer, capture_output=True, text=True, check=False)
    start = answer[:END_BYTES_MAX]
    keys = ["#### 18", "1,000", "Paris"]
    assert error_of(done.stderr, done.returncode, start, keys, is_cut=start != answer)[1] == kind


@pytest.mark.parametrize("runner", ["pytest", "unittest"])
def test_runner_that_cannot_load_its_tests_has_crashed(tmp_path, runner):
    (tmp_path / "test_it.py").write_text("import missing")
    done = subprocess.run(
        [sys.executable, "-m", runner, "test_it.py"],
        cwd=tmp_path,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    line = "ModuleNotFoundError: No module named 'missing'"
    assert error_of(done.stdout + done.stderr, done.returncode) == (line, "crash")


def test_error_of_node_is_not_its_last_line():
    line = "ReferenceError: x is not defined"
    assert error_of(NODE.format("ReferenceError"), 1) == (line, "setup")


PARTS = st.sampled_from([*NODE.splitlines(keepends=True), JAVA, RUST, '  File "a", line 1\n'])


@settings(max_examples=100, derandomize=True)
@given(st.lists(PARTS | st.text(max_size=5)).map("".join))
def test_name_is_short_and_printable_for_any_output(output):
    crash = crash_of(output, 1)
    assert crash.isprintable()
    assert len(crash) < 100
    line, _ = error_of(output, 1)
    assert line.isprintable()
    assert len(line) <= ERROR_LENGTH_MAX
