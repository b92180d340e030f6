"""A judge is refused if it visibly reads a file that variants share, and only then."""

import random

import pytest

from maxwell.batch.directories.shared_files import check_unshared
from maxwell.config import ProcessConfig
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError

TASKS = TaskTemplate(["id", "answer", "model"], vary={"model": ["a", "b"]})
FILES = {
    "agent.py": 'open("solution.py", "w").write(open("config.json").read())',
    "imports.py": "import solution",
    "scratch.py": 'import json\nopen(tmp / "program.py"); open("config.json")',
    "config.json": "",
    "keys/q1.txt": "",
}


@pytest.fixture
def check(tmp_path):
    (tmp_path / "keys").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    terms = {"account": "a", "funds_uj": 1, "folder": tmp_path, "judge_folder": tmp_path}
    command = ("python3", "agent.py")
    return lambda judge: check_unshared(
        ProcessConfig(name="j", command=command, judge=judge, **terms), TASKS
    )


@pytest.mark.parametrize(
    "judge",
    [
        "grep -qx 42 {id}.solution",
        "test -e done",
        "cmp - out < /dev/null",
        'test "$(cat result)" = {answer}',
        "python3 scratch.py out/{id}.json",
        "python3 imports.py",
        "cat > {id}.py && python3 {id}.py",
    ],
)
def test_shared_file_is_refused(check, judge):
    with pytest.raises(ConfigError, match="would share"):
        check(judge)


@pytest.mark.parametrize(
    "judge",
    [
        "grep -qxF -- {answer}",
        "grep -q example.com 2>&1",
        "grep -qx 42 {id}-{model}.txt",
        "diff - keys/{id}.txt",
        "jq -e .a.b > /dev/null",
        "echo a.txt >> log.txt",
        "python3 scratch.py {answer}",
        "cd $(mktemp -d) && cat > a.py && python3 a.py",
        'f=$(mktemp); cat > "$f"; python3 "$f"',
        "test {answer} = a.txt",
    ],
)
def test_other_judge_is_accepted(check, judge):
    check(judge)


def test_any_judge_is_accepted_or_refused(check):
    rng = random.Random(1)
    parts = [
        *"'\"`\\ *;\n<>|&(){}/=-.",
        "$(",
        "$1",
        "{id}",
        "cat ",
        "sh -c ",
        "python3 -c ",
        "a.py",
    ]
    for _ in range(500):
        try:
            check("".join(rng.choices(parts, k=rng.randrange(1, 12))))
        except ConfigError as error:
            assert error.code == "MX1009"  # noqa: PT017 - most judges raise nothing
