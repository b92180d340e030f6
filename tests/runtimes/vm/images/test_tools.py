"""Tests running the programs that build images."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.tools import run_tool

pytestmark = pytest.mark.usefixtures("store")


def test_descriptor_3_reaches_the_tool() -> None:
    code = """
import os
from maxwell.util.syscalls import memfd_create
from maxwell.runtimes.vm.images.tools import run_tool
assert memfd_create("input") == 3
os.pwrite(3, b"data", 0)
assert run_tool(["cat", "-", "/proc/self/fd/3"], "read", pass_fds=[3]) == ["data"]
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_error_has_the_status_and_the_end_of_the_output() -> None:
    with pytest.raises(VmError) as error:
        run_tool(["sh", "-c", r"seq 100; printf 'a\033[2J' >&2; exit 7"], "count")
    assert error.value.message.startswith("cannot count: sh exited with status 7\n  90\n")
    assert error.value.message.endswith("\n  100\n  a [2J")


@pytest.mark.timeout(60)
def test_tool_returns_if_the_caller_ignores_sigterm() -> None:
    """The daemon's API process does, and its children inherit that."""
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        assert run_tool(["echo", "done"], "print") == ["done"]
    finally:
        signal.signal(signal.SIGTERM, before)
