"""Terminal access, resizing and job control work as they do under a shell."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING

import pytest

from support.program import CODE
from support.runtimes.command.meters import AVAILABLE_METERS
from support.runtimes.command.sandbox import skip_without_sandbox
from support.runtimes.command.terminals import COLUMNS, CTRL_C, CTRL_D, CTRL_Z, ROWS, Terminal

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

pytestmark = pytest.mark.slow

PRINT_TERMINAL_SIZE = """
import fcntl, os, signal, struct, sys, termios

def size():
    rows, columns = struct.unpack("HHHH", fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(8)))[:2]
    print("size", rows, columns, flush=True)

print("terminals", list(map(os.isatty, range(3))), os.tcgetpgrp(0) == os.getpgrp())
size()
if sys.argv[1:]:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGWINCH})
    print("waits", flush=True)
    signal.sigwait({signal.SIGWINCH})
    size()
"""
PROMPT_ON_TTY = """
with open("/dev/tty", "r+b", buffering=0) as terminal:
    terminal.write(b"who? ")
    print("it is", terminal.readline().strip().decode())
"""
WAIT_FOR_INTERRUPT = """
import signal, time
signal.signal(signal.SIGCONT, lambda *_: print("it goes on", flush=True))
try:
    print("working", flush=True)
    while True:
        time.sleep(0.01)  # A signal just before a sleep is handled only after it.
except KeyboardInterrupt:
    print("interrupted", flush=True)
    raise SystemExit(9)
"""


@pytest.fixture(params=AVAILABLE_METERS)
def terminal(request: pytest.FixtureRequest, tmp_path: Path) -> Generator[Terminal]:
    for name, text in {
        "sees": PRINT_TERMINAL_SIZE,
        "asks": PROMPT_ON_TTY,
        "counts": WAIT_FOR_INTERRUPT,
    }.items():
        (tmp_path / f"{name}.py").write_text(text)
    with Terminal(tmp_path, {"MAXWELL_METER": request.param}) as shell:
        yield shell


def python(name: str) -> str:
    return f"maxwell run --budget 1kJ -- {sys.executable} -S {name}.py"


def test_command_sees_terminal_size(terminal: Terminal) -> None:
    output = terminal.run(python("sees"))
    assert "terminals [True, True, True] True" in output
    assert f"size {ROWS} {COLUMNS}" in output
    terminal.write(f"{python('sees')} on\n".encode())
    terminal.read_until("waits")
    terminal.resize(20, 50)
    assert "size 20 50" in terminal.read_until("ready> ")


def test_command_can_open_dev_tty(terminal: Terminal) -> None:
    terminal.write(f"{python('asks')} < /dev/null | cat\n".encode())
    terminal.read_until("who? ")
    terminal.write(b"Clerk\n")
    assert "it is Clerk" in terminal.read_until("ready> ")


def test_ctrl_c_interrupts_only_command(terminal: Terminal) -> None:
    terminal.write(f"{python('counts')}\n".encode())
    terminal.read_until("working")
    terminal.write(CTRL_C)
    output = terminal.read_until("ready> ")
    assert "interrupted" in output
    assert "conservation ok" in output
    assert "9" in terminal.run("echo $?").splitlines()
    # The shell sees that an unhandled SIGINT killed the command.
    terminal.write(b"maxwell run -- sleep 1000\n")
    terminal.read_until("not confined")
    terminal.write(CTRL_C)
    terminal.read_until("ready> ")
    assert "130" in terminal.run("echo $?").splitlines()


@pytest.mark.tier("test")
def test_ctrl_z_suspends_and_fg_resumes(terminal: Terminal) -> None:
    terminal.write(f"{python('counts')}\n".encode())
    terminal.read_until("working")
    terminal.write(CTRL_Z)
    assert "Stopped" in terminal.read_until("ready> ")
    assert "Stopped" in terminal.run("jobs")
    terminal.write(b"fg\n")
    # The shell prints the job before resuming it, so wait for the program's output.
    terminal.read_until("it goes on")
    terminal.write(CTRL_C)
    assert "interrupted" in terminal.read_until("ready> ")
    assert "9" in terminal.run("echo $?").splitlines()


def test_nested_shell_has_job_control(terminal: Terminal) -> None:
    terminal.write(b"maxwell run --budget 1kJ -- bash --noprofile --norc -i\n")
    terminal.read_until("# ")
    terminal.write(b"PS1='inner> '\n")
    terminal.read_until("inner> ")
    terminal.read_until("inner> ")
    terminal.write(f"{sys.executable} counts.py\n".encode())
    terminal.read_until("working")
    terminal.write(CTRL_Z)
    assert "Stopped" in terminal.read_until("inner> ")
    terminal.write(b"fg\n")
    # The shell prints the job before resuming it, so wait for the program's output.
    terminal.read_until("it goes on")
    terminal.write(CTRL_C)
    assert "interrupted" in terminal.read_until("inner> ")
    terminal.write(b"exit 5\n")
    terminal.read_until("ready> ")
    assert "5" in terminal.run("echo $?").splitlines()


def test_ctrl_d_sends_eof(terminal: Terminal) -> None:
    terminal.write(b"maxwell run -- cat\n")
    terminal.read_until("not confined")
    terminal.write(b"line\n" + CTRL_D)
    output = terminal.read_until("ready> ")
    assert output.count("line") == 2


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--confine",
        "--vm",
        "--vm -it",
    ],
)
def test_hang_up_reaches_the_command_of_a_session_leader(
    options: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """`ssh -t HOST COMMAND` and `tmux new COMMAND` leave no shell to pass the signal on."""
    if "--vm" in options:
        request.getfixturevalue("vm_environment")
    elif options:
        skip_without_sandbox()
    script = "trap 'echo > hung-up; exit 7' HUP; echo work$((1+1)); while :; do sleep 0.1; done"
    maxwell = [sys.executable, "-c", CODE, "run", "--timeout", "20s", *options.split()]
    with Terminal(tmp_path, {}) as shell:
        shell.write(f"exec {shlex.join([*maxwell, '--', 'sh', '-c', script])}\n".encode())
        shell.read_until("work2")
    assert (shell.returncode, (tmp_path / "hung-up").exists()) == (7, True)
