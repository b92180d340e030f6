"""A virtual environment with one library, whose import takes a fixed amount of CPU time."""

import venv
from pathlib import Path

IMPORT_S = 0.5
_SOURCE = f"""
import time

def compute(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass

compute({IMPORT_S})
"""


def install_costly_library(root: Path) -> str:
    """Creates the environment with the module `costly`, and returns its interpreter."""
    venv.create(root, symlinks=True)
    (packages,) = root.glob("lib/python*/site-packages")
    (packages / "costly.py").write_text(_SOURCE)
    return str(root / "bin/python")
