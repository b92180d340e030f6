"""A project whose virtual environment has small libraries, but not Maxwell."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

import maxwell
from support.program import HANG_S

PYTHON = os.environ.get("MAXWELL_TEST_PRELOAD_PYTHON", sys.executable)
"""The interpreter from which each project's environment is created."""
TASKS = ["a", "b", "c", "d"]
SHARED = [False, True, True, True]
"""The first task imports a library itself, and the others get it from the shared process."""
NOT_SHARED = [False] * 4
_MARKER = """\
def _mark(loaded_in=__import__("os").readlink("/proc/self")):
    import os
    if loaded_in != os.readlink("/proc/self"):
        open({directory!r} + "/" + __name__ + "-" + os.environ["MAXWELL_TASK_TASK"], "w").close()
__import__("atexit").register(_mark)
"""
"""Makes a library record the tasks that end with a copy of it that another process has loaded."""


class Result(NamedTuple):
    code: int
    stdout: str
    stderr: str


class Project:
    def __init__(self, root, state=None):
        self.directory = root / "project"
        self.directory.mkdir()
        self._marks = root / "marks"
        self._marks.mkdir()
        self._state = state
        self.venv = root / "venv"
        subprocess.run([PYTHON, "-m", "venv", "--without-pip", self.venv], check=True)
        (self.packages,) = self.venv.glob("lib/python*/site-packages")
        self.environ = {"PATH": f"{self.venv}/bin:/usr/bin:/bin", "HOME": str(root)}
        self.warnings = []

    def write(self, name, source):
        return _write(self.directory / name, dedent(source))

    def install(self, name, source=""):
        marker = _MARKER.format(directory=str(self._marks))
        _write(self.packages / name, marker + dedent(source))

    def borrow(self, *packages):
        """Installs real packages from the tests' own environment."""
        for name in packages:
            path = Path(__import__(name).__file__).parent
            (self.packages / name).symlink_to(path)

    def shared(self, module, tasks=TASKS):
        return [(self._marks / f"{module}-{task}").exists() for task in tasks]

    def submit(self, node, command="python agent.py {task}", env=None, **terms):
        terms = {"tasks": TASKS, "parallel": 1, "cwd": self.directory, "preload": True} | terms
        argv = command.split() if isinstance(command, str) else command
        return node.submit(argv, env=self.environ | (env or {}), **terms)

    def run(self, *arguments, **terms):
        """Runs a preloaded batch, one task at a time."""
        with maxwell.connect_sync(self._state) as node:
            batch = self.submit(node, *arguments, **terms)
            self.status = batch.wait()
            self.warnings = [text for text in self.status.warnings if "--preload" in text]
            jobs = [node.process(f"{batch.name}-{n + 1}") for n in range(self.status.batch.count)]
            return [_result_of(job) for job in jobs]

    def run_plainly(self, command="python agent.py {task}", env=None, cwd=None, tasks=TASKS):
        """Runs each task without Maxwell."""
        results = []
        for task in tasks:
            argv = command.split() if isinstance(command, str) else command
            variables = {name: value.replace("{task}", task) for name, value in (env or {}).items()}
            done = subprocess.run(
                [word.replace("{task}", task) for word in argv],
                cwd=str(cwd or self.directory).replace("{task}", task),
                env=self.environ | variables | {"MAXWELL_TASK_TASK": task},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=HANG_S,
                check=False,
            )
            code = done.returncode if done.returncode >= 0 else 128 - done.returncode
            results.append(Result(code, done.stdout, done.stderr))
        return results

    def run_both(self, *arguments, **terms):
        """Checks that a preloaded batch has the results of plain runs, and returns them."""
        results = self.run(*arguments, **terms)
        expected = self.run_plainly(*arguments, **terms)
        assert results == expected, f"\n{results}\n{expected}\n{self.warnings}"
        return results


def _write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def _result_of(job):
    streams = {0: b"", 1: b"", 2: b""}
    for stream, data in job.output():
        streams[stream] += data
    return Result(job.info().exit_code, streams[1].decode(), streams[2].decode())
