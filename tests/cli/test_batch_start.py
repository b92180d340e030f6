"""`maxwell run --tasks` keeps slow imports and starts away from its first and last task."""

import os
import subprocess
import sys

import pytest

from support.program import HANG_S

pytestmark = [pytest.mark.slow, pytest.mark.no_fork_server]

CLI = """
import os, pathlib, sys

def note_import(event, arguments):
    if event == "import" and arguments[0] in {"aiohttp", "matplotlib"}:
        pathlib.Path(arguments[0]).touch()

sys.addaudithook(note_import)
os.environ["CLI_PID"] = str(os.getpid())
from maxwell.cli import main
sys.exit(main())
"""
FIND_GATEWAY = """
for engine in $(cat /proc/$CLI_PID/task/$CLI_PID/children); do
    for child in $(cat /proc/$engine/task/$engine/children); do
        grep -q maxwell.gateway.main /proc/$child/cmdline && touch gateway
    done
done
true
"""


def run_task(directory, script, *flags):
    (directory / "tasks.txt").write_text("one\n")
    environ = os.environ | {"OPENAI_API_KEY": "fake", "OPENAI_BASE_URL": "http://127.0.0.1:9/v1"}
    words = ["run", "--tasks", "tasks.txt", *flags, "--", "sh", "-c", script]
    command = [sys.executable, "-c", CLI, *words]
    subprocess.run(command, cwd=directory, env=environ, timeout=HANG_S, check=True)


def test_plots_are_imported_while_tasks_run_and_the_async_client_never(tmp_path):
    run_task(tmp_path, "until [ -e matplotlib ]; do sleep 0.1; done; echo {x}", "--vary=x=a,b")
    assert list(tmp_path.glob("runs/*/comparison.svg"))
    assert not (tmp_path / "aiohttp").exists()


def test_batch_without_variants_never_imports_matplotlib(tmp_path):
    run_task(tmp_path, "true")
    assert list(tmp_path.glob("runs/*/solved.svg"))
    assert not (tmp_path / "matplotlib").exists()


@pytest.mark.parametrize("flags", [(), ("--total-spend-max", "5USD")], ids=["plain", "total"])
def test_gateway_starts_before_the_first_call_only_if_calls_are_expected(tmp_path, flags):
    run_task(tmp_path, FIND_GATEWAY, *flags)
    assert (tmp_path / "gateway").exists() == bool(flags)
