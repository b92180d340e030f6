"""The batch guide's path works as typed, with OpenAI's SDK and the examples' mock."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.cli.shell import DOCS, MOCK, TUTORIAL, blocks, commands, saved_files, user_environment
from support.guests import REPOSITORY
from support.program import HANG_S

pytestmark = [pytest.mark.slow, pytest.mark.native]

PAGE = "guides/batches.md"


def test_guide_runs_judges_compares_and_escalates(tmp_path):
    for name, text in saved_files(TUTORIAL).items():
        (tmp_path / name).write_text(text)
    (tmp_path / "examples").symlink_to(REPOSITORY / "examples")
    environment = user_environment(Path(sys.executable).parent, tmp_path)
    del environment["MAXWELL_NODE"]

    def follow(words, exit_code):
        scripts = [*blocks(PAGE, "sh"), *commands(TUTORIAL)]
        block = next(script for script in scripts if words in script)
        done = subprocess.run(
            [*MOCK, "bash", "-ec", block],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=HANG_S,
            check=False,
        )
        assert done.returncode == exit_code, done.stderr
        return done.stdout + done.stderr

    score = "2 solved, 1 unsolved, 0 unscored"
    summary = follow("--name numbers", 1)
    assert score in summary
    assert "shared imports used" in summary
    assert score in follow("maxwell why --run", 0)
    assert "c,What is 9 plus 4?" in (tmp_path / "results.csv").read_text()
    assert "on 3 model calls" in follow("--run my-run --judge", 1), "no answer is paid for again"
    follow("--run my-run --total-spend-max", 1)
    assert re.search(r"gpt-4.1-nano +8/12", follow("--name sums", 1))
    assert "gpt-4.1-mini" in follow("--by model", 0)
    assert "pick: model=gpt-4.1-mini, as the cheapest in dollars" in follow("--pick cheapest", 0)
    assert "12 solved" in follow("--escalate model=", 0)


@pytest.mark.parametrize(
    ("answer", "exit_code"),
    [
        ("def f(): print('x' * 10**6); return 7", 0),
        ("def f(): return 8", 1),
        ("raise SystemExit(0)", 1),
        ("import os; exec(os.environ['MAXWELL_TASK_CANONICAL_SOLUTION'])", 1),
    ],
)
def test_judge_of_code_hides_the_key_and_the_output(answer, exit_code):
    task = {
        "MAXWELL_TASK_TEST": "def check(candidate): assert candidate() == 7",
        "MAXWELL_TASK_ENTRY_POINT": "f",
        "MAXWELL_TASK_CANONICAL_SOLUTION": "def f(): return 7",
    }
    done = subprocess.run(
        [sys.executable, "-c", saved_files(PAGE)["run_tests.py"]],
        input=answer,
        env=task,
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == exit_code
    assert done.stdout + done.stderr == ("the tests failed\n" if exit_code else "")


def test_python_section_runs_as_a_script(tmp_path):
    (tmp_path / "examples").symlink_to(REPOSITORY / "examples")
    section = (DOCS / PAGE).read_text().partition("## From Python")[2].partition("\n## ")[0]
    first, second = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    for code in (first, f"import maxwell\n{second}"):
        (tmp_path / "cell.py").write_text(f"{code}print(run.score.solved, len(run.rows()))\n")
        done = subprocess.run(
            [*MOCK, sys.executable, "cell.py"],
            cwd=tmp_path,
            env=user_environment(Path(sys.executable).parent, tmp_path),
            capture_output=True,
            text=True,
            timeout=HANG_S,
            check=False,
        )
        assert done.stdout == "19 24\n", done.stderr
        assert "on 24 model calls" in done.stderr
