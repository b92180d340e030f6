"""A node creates a missing home directory for its key, which must not move its state."""

import os
import subprocess
import sys

import pytest

from maxwell.records.api.state_dir import default_state_dir
from support.program import HANG_S, REPOSITORY


def test_home_that_cannot_be_created_is_not_used(tmp_path):
    (tmp_path / "file").touch()
    assert not default_state_dir({"HOME": str(tmp_path / "file/home")}).is_relative_to(tmp_path)


@pytest.mark.slow
def test_first_judged_run_is_saved_and_explained(tmp_path):
    (tmp_path / "tasks.txt").write_text("one\n")
    home = tmp_path / "new/home"
    env = {"PATH": os.defpath, "HOME": str(home), "PYTHONPATH": str(REPOSITORY / "python")}
    state = default_state_dir(env)

    def ask(line):
        words = [sys.executable, "-m", "maxwell", *line.split()]
        return subprocess.check_output(words, cwd=tmp_path, env=env, text=True, timeout=HANG_S)

    ask("run --tasks tasks.txt --name quiz --out out --judge true -- true")
    assert default_state_dir(env) == state
    text = ask("why quiz-1 --run out -v")
    assert "include its judge" in text
    assert "continued across a node restart" not in text
