"""A task runs again if the host kills its VM or its sandbox.

The test kills the monitor itself, and raises the count of OOM kills in a file that replaces the
run's `/proc/vmstat`. tests/runtimes/vm/nested/memory_checks.py has real kills of commands.
"""

import csv
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from support.conformance.deployment import cli, terminate
from support.conformance.sandbox_scripts import python
from support.program import CODE, HANG_S, await_true, descendants, environment

SCRIPT = "echo running; [ {attempt} = 2 ] || sleep 600; echo 42"
SANDBOX_AGENT = "create().commands.run(sys.argv[1], on_stdout=print, timeout=0)"
ARGUMENTS = {
    "vm": ("--vm", "--", "sh", "-c", SCRIPT.replace("{attempt}", "$MAXWELL_TASK_ATTEMPT")),
    "sandbox": ("--sandboxes", *python(SANDBOX_AGENT), SCRIPT),
}


def kill_monitors(run):
    for pid in descendants(run.pid):
        with suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{pid}/comm").read_text().startswith("qemu"):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("victim", ARGUMENTS)
@pytest.mark.usefixtures("vm_environment")
def test_task_runs_again(victim, tmp_path):
    counts, out, work = tmp_path / "vmstat", tmp_path / "out", tmp_path / "work"
    counts.write_text("oom_kill 0\n")
    work.mkdir()
    (work / "tasks.txt").write_text("a\n")
    command = ["bwrap", "--die-with-parent", "--dev-bind", "/", "/"]
    # The monitor's sandbox can mount /proc only while an unchanged one is visible.
    command += ["--bind", "/proc", tmp_path / "proc", "--bind", counts, "/proc/vmstat"]
    command += [sys.executable, "-c", CODE, "run", "--name=b", "--out", out, "--tasks=tasks.txt"]
    command += ["--judge=grep -q 42", *ARGUMENTS[victim]]
    environ = environment({"MAXWELL_METER": "process-group"})
    run = subprocess.Popen(command, cwd=work, env=environ, stdin=subprocess.DEVNULL)
    try:
        await_true(
            "the guest runs",
            lambda: b"running" in cli("logs", "b-1", "--run", out).out,
            while_runs=run,
        )
        counts.write_text("oom_kill 1\n")
        kill_monitors(run)
        assert run.wait(HANG_S) == 0
    finally:
        terminate(run)
    (row,) = csv.DictReader((out / "results.csv").read_text().splitlines())
    assert (row["score"], row["attempts"], row["extra_tries"]) == ("solved", "2", "0")
