"""A project whose batches run Python functions."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from textwrap import dedent

import pytest

from support.program import CODE, HANG_S, environment

KEPT_VARIABLES = ("PATH", "HOME", "LANG", "LC_", "LD_", "SSL_", "PYTHON", "MAXWELL_")
SHOW = "\nprint(json.dumps(run.rows()))"


class Project:
    """A directory with a script, and a user who has no key but the mock provider's."""

    def __init__(self, path, states):
        self.path = path
        self.states = Path(states)
        self.env = {k: v for k, v in environment().items() if k.startswith(KEPT_VARIABLES)}
        self.env["XDG_STATE_HOME"] = states
        self.errors = ""

    def write(self, name, text):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(dedent(text))

    def python(self, *words):
        done = subprocess.run(
            [sys.executable, *words],
            cwd=self.path,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=HANG_S,
            check=False,
        )
        self.errors = done.stderr
        return done

    def cli(self, *words):
        return self.python("-c", CODE, *words)

    def rows(self, script):
        """Runs a script that sets `run`, and returns its rows."""
        self.write("main.py", f"import json, maxwell\n{dedent(script)}{SHOW}")
        done = self.python("main.py")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture
def project(tmp_path):
    states = tempfile.mkdtemp(dir="/tmp")  # Short enough for a node's socket.
    yield Project(tmp_path, states)
    shutil.rmtree(states)


def column(rows, name):
    return [row[name] for row in rows]
