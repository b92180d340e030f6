"""Waits for a child process to exit."""

from __future__ import annotations

import subprocess


def wait_or_kill(child: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Reaps a child that has been told to exit, and kills it if that takes too long."""
    try:
        child.wait(timeout_s)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
