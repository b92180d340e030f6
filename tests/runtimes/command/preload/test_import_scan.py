"""The scan tells programs with nothing to share from all others, whatever their text."""

import os
import random
import sys

import pytest

from maxwell.runtimes.command.preload.command import python_command
from maxwell.runtimes.command.preload.import_scan import import_weight, imported_names
from maxwell.runtimes.command.preload.launchers import uv_command


@pytest.mark.parametrize(
    ("arguments", "weight"),
    [
        (["-c", "print('import')"], "none"),
        (["-c", "import os.path, sys as system"], "none"),
        (["-c", "import os; from json import loads"], "light"),
        (["-c", "if True: import openai"], "heavy"),
        (["-c", "__import__('openai')"], "heavy"),
        (["-c", "import cycle"], "none"),
        (["-c", "from . import other"], "heavy"),
        (["-m", "pytest"], "heavy"),
        (["-m", "cycle"], "none"),
        (["agent.py"], "heavy"),
        (["missing.py"], "none"),
        (["pipe.py"], "none"),
    ],
)
def test_weight(arguments, weight, tmp_path):
    (tmp_path / "agent.py").write_text("import solver")
    (tmp_path / "solver.py").write_text("def solve():\n    import openai\n")
    (tmp_path / "cycle.py").write_text("import cycle, time")
    os.mkfifo(tmp_path / "pipe.py")
    command = python_command([sys.executable, *arguments], {}, str(tmp_path))
    assert import_weight(command, str(tmp_path)) == weight


def test_any_text_is_scanned_and_any_words_of_uv_are_read(tmp_path):
    generator = random.Random(1)
    parts = ["import", "from", " ", ",", ".", ";", "\n", "é", "", "run", "--", "-m", "-p", "a.py"]
    for _ in range(3_000):
        words = generator.choices(parts, k=generator.randrange(8))
        assert all(name == "" or name.isalnum() for name in imported_names("".join(words)))
        command = uv_command("/uv", words, {}, str(tmp_path))
        assert isinstance(command, str) or "run" in command.probe
