"""Finds the worker process of a registered model."""

from pathlib import Path


def child_running(parent, module):
    for path in Path(f"/proc/{parent}/task").glob("*/children"):
        for pid in path.read_text().split():
            if module in Path(f"/proc/{pid}/cmdline").read_text():
                return int(pid)
    raise AssertionError(f"no child runs {module}")
