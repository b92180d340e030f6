"""Sandboxed commands support job control but cannot inject terminal input."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from support.runtimes.command.sandbox import skip_without_sandbox
from support.runtimes.command.terminals import CTRL_C, CTRL_Z, Terminal

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

INJECT_INPUT = """
import fcntl, termios
try:
    for key in b"echo typed":
        fcntl.ioctl(0, termios.TIOCSTI, bytes([key]))
    print("it typed")
except OSError as error:
    print("refused", error.errno)
try:
    open("/dev/tty")
except OSError as error:
    print("no terminal", error.errno)
"""
RECORD_SIGNALS = """
import signal, time
received = []
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGWINCH, signal.SIGCONT):
    signal.signal(number, lambda number, _: received.append(signal.Signals(number).name))
print("working", flush=True)
shown = 0
while "SIGTERM" not in received[:shown]:
    if shown < len(received):
        shown = len(received)
        print("received", *received, flush=True)
    time.sleep(0.01)
"""


@pytest.fixture
def terminal(tmp_path: Path) -> Generator[Terminal]:
    skip_without_sandbox()
    (tmp_path / "work").mkdir()
    (tmp_path / "work" / "injects.py").write_text(INJECT_INPUT)
    (tmp_path / "work" / "counts.py").write_text(RECORD_SIGNALS)
    with Terminal(tmp_path / "work", {}) as shell:
        yield shell


def test_terminal_injection_is_blocked(terminal: Terminal) -> None:
    output = terminal.run("maxwell run injects.py")
    assert "refused 1\r\n" in output
    assert "no terminal 6\r\n" in output


def test_terminal_signals_arrive_once(terminal: Terminal) -> None:
    terminal.write(b"maxwell run --budget 1kJ counts.py\n")
    terminal.read_until("working")
    terminal.write(CTRL_C)
    terminal.read_until("received SIGINT\r\n")
    terminal.resize(20, 50)
    terminal.read_until("received SIGINT SIGWINCH\r\n")
    terminal.write(CTRL_Z)
    assert "Stopped" in terminal.read_until("ready> ")
    terminal.write(b"fg\n")
    terminal.read_until("received SIGINT SIGWINCH SIGCONT")
    terminal.write(CTRL_Z)
    terminal.read_until("ready> ")
    output = terminal.run("kill %1")  # This also resumes the job, which may print at once.
    terminal.write(b"fg\n")
    output += terminal.read_until("ready> ")
    assert "SIGTERM" in output
    assert "SIGTERM SIGTERM" not in output
    assert "finished after" in output
