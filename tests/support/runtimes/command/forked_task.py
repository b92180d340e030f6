"""Runs any command as the only task of a confined batch, in a fork of its shared process."""

import shlex
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import maxwell
from maxwell.records.states import OUTCOME_EXIT_CODES
from support.conformance.deployment import cli

_LIMITS = {"energy_max": "bankrupt", "memory_max": "out_of_memory"}
"""A task that a limit ends has no exit code, so it gets that of a command with this outcome."""
_IS_FORKED = "forked: True\n"
_REPORT = "import sys; print('forked:', '_maxwell_preload' in sys.modules, file=sys.stderr)"


class ForkedTask:
    """The command line of such a batch, and its result.

    Python code runs in the fork itself. Any other program replaces it, and inherits its state.
    """

    def __init__(self, argv, directory):
        self.tasks, self.out = directory / "tasks.csv", directory / "run"
        self.tasks.write_text("id\n1\n")
        if "-c" in argv and Path(argv[0]).name.startswith("python"):
            python, (code, *arguments) = argv[: argv.index("-c")], argv[argv.index("-c") + 1 :]
        else:
            python, arguments = [sys.executable], []
            code = f"import os; os.execvp({argv[0]!r}, {[*argv]!r})"
        # In hex, braces cannot be taken for placeholders.
        code = f"{_REPORT}; exec(bytes.fromhex('{code.encode().hex()}'))"
        self.command = [*python, "-c", code, *arguments]

    def result(self, summary=""):
        """Returns how the task has ended. Its errors end with the reason and `summary`."""
        logs = cli("logs", "1", "--run", str(self.out))
        assert logs.err.startswith(_IS_FORKED), f"{shlex.join(self.command)}\n{logs.err}\n{summary}"
        (row,) = maxwell.open_run(self.out).rows()
        code = (
            OUTCOME_EXIT_CODES[_LIMITS[row["cause"]]]
            if row["cause"] in _LIMITS
            else row["exit_code"]
        )
        errors = f"{logs.err.removeprefix(_IS_FORKED)}{row['reason'] or ''}\n{summary}"
        return subprocess.CompletedProcess(self.command, code, logs.out.decode(), errors)


@contextmanager
def forked_task(argv):
    with TemporaryDirectory() as directory:
        yield ForkedTask(argv, Path(directory))
