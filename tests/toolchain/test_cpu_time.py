"""`pytest --cpu-time` attributes the CPU time of child processes to their test file."""

import json
import re
import subprocess
import sys

from support.guests import REPOSITORY
from support.program import environment

BUSY = """
import subprocess, sys
SPIN = "import time\\nwhile time.process_time() < 0.2: pass\\nprint(flush=True)\\ninput()"
children = []

def start():
    child = subprocess.Popen([sys.executable, "-c", SPIN], stdin=-1, stdout=-1)
    child.stdout.readline()
    return child

def test_reaped_child():
    start().communicate(b"\\n")

def test_living_child():
    children.append(start())
"""


def test_children_are_counted_and_the_largest_file_is_listed(tmp_path):
    (tmp_path / "test_busy.py").write_text(BUSY)
    (tmp_path / "test_idle.py").write_text("def test_nothing(): pass")
    options = ["-p", "support.cpu_time", "--cpu-time=1", "--cpu-time-json=cpu.json"]
    variables = {"PYTHONPATH": str(REPOSITORY / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env=environment(variables | {"PYTEST_ADDOPTS": ""}),
        text=True,
    )
    assert re.findall(r"\d s  (\S+)", output) == ["test_busy.py"]
    cpu_s = json.loads((tmp_path / "cpu.json").read_text())
    for test in ("test_reaped_child", "test_living_child"):
        assert cpu_s[f"test_busy.py::{test}"] >= 0.15  # Each reading is rounded down to 10 ms.
