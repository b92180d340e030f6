"""Runs `maxwell run -it` on a pseudoterminal."""

import fcntl
import os
import select
import signal
import subprocess
import sys
import termios
from contextlib import contextmanager

import pytest

from maxwell.runtimes.command.confine.relay import wait_for_events
from support.program import (
    CODE,
    HANG_S,
    await_true,
    children_of,
    environment,
    maxwell,
    read_cmdline,
)

pytestmark = pytest.mark.slow

VM = ("--vm", "--cores", "1", "--budget", "5kJ")


class Terminal:
    def __init__(self, master, process):
        self.master, self.process, self._output = master, process, b""

    def expect(self, text, keys=b""):
        """Types `keys`, and returns the output up to `text`."""
        os.write(self.master, keys)
        while text not in self._output:
            assert wait_for_events({self.master: select.POLLIN}, HANG_S * 1_000), self._output
            self._output += os.read(self.master, 4_096)
        before, _, self._output = self._output.partition(text)
        return before

    def await_raw_mode(self):
        await_true("it is raw", lambda: not termios.tcgetattr(self.master)[3] & termios.ISIG)


@contextmanager
def on_terminal(cwd, *arguments):
    """Runs Maxwell, and checks that it restores the terminal's settings."""
    master, slave = os.openpty()
    termios.tcsetwinsize(master, (31, 97))
    settings = termios.tcgetattr(master)
    with subprocess.Popen(
        [sys.executable, "-c", CODE, "run", *arguments],
        cwd=cwd,
        env=environment(),
        stdin=slave,
        stdout=slave,
        stderr=slave,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    ) as process:
        try:
            yield Terminal(master, process)
            process.wait(HANG_S)
            assert termios.tcgetattr(master) == settings
        finally:
            process.kill()
            os.close(master)
            os.close(slave)


@pytest.mark.usefixtures("vm_environment")
def test_shell_has_job_control_a_size_and_hidden_input(tmp_path):
    with on_terminal(tmp_path, *VM, "-it", "--user", "nobody") as terminal:
        expect = terminal.expect
        assert b"job control" not in expect(b"$ ")
        terminal.await_raw_mode()
        expect(b"31 97 xterm nobody", b"echo $(stty size) $TERM $(stat -c %U $(tty)) >/dev/tty\r")
        expect(b"pw2", b"stty -echo; read -p pw$((1+1)) x; stty echo; echo length${#x}\r")
        assert b"secret" not in expect(b"length6", b"secret\r")
        expect(b"up2", b"sh -c 'echo up$((1+1)); exec sed s/a/b/'\r")
        expect(b"Stopped", b"\x1a")
        expect(b"$ ")
        expect(b"s/a/b/", b"fg\r")
        expect(b"bzz", b"azz\n")
        expect(b"$ ", b"\x03")
        expect(b"status130", b"echo status$?\r")
        termios.tcsetwinsize(terminal.master, (40, 120))
        expect(b"40 120", b"until stty size | grep ^40; do :; done; exit 7\r")
    assert terminal.process.returncode == 7


def runner_of(pid):
    if b"maxwell.runtimes.vm.runner" in read_cmdline(pid):
        return pid
    return next(filter(None, map(runner_of, children_of(pid))), None)


@pytest.mark.usefixtures("vm_environment")
@pytest.mark.parametrize("ending", ["bankruptcy", "killed runner", "SIGTERM", "SIGHUP"])
def test_terminal_is_restored_after(tmp_path, ending):
    script = "echo ready; while :; do :; done"
    budget = ("--budget", "200J") if ending == "bankruptcy" else ()
    with on_terminal(tmp_path, *VM, *budget, "-it", "--", "sh", "-c", script) as terminal:
        terminal.expect(b"ready")
        terminal.await_raw_mode()
        if ending == "killed runner":
            os.kill(runner_of(terminal.process.pid), signal.SIGKILL)
        elif ending != "bankruptcy":
            terminal.process.send_signal(signal.Signals[ending])
        terminal.expect(b"\x1b[?25h")
        terminal.expect(b"\r\nmaxwell: ")
    assert (terminal.process.returncode == 120) == (ending == "bankruptcy")


@pytest.mark.usefixtures("vm_environment")
def test_tty_alone_needs_no_terminal_on_the_host(tmp_path):
    script = "exec <&- >&- 2>&-; sleep 0.3; echo x > /dev/tty"
    result = maxwell("run", *VM, "--tty", "--", "sh", "-c", script, cwd=tmp_path)
    assert (result.code, result.out) == (0, b"x\r\n"), result.err


def test_command_on_the_host_keeps_its_terminal(tmp_path):
    with on_terminal(tmp_path, "-it", "--", "stty", "size") as terminal:
        terminal.expect(b"31 97")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("run --vm -it", "the input device is not a TTY"),
        ("run -t -- true", "--tty requires --vm"),
        ("run --confine -it -- sh", "--tty is not supported for a confined command"),
        ("run script.py -i data", "put the script's own options after `--`"),
        ("run -i fleet.toml", "--interactive applies only to commands"),
        ("run -t module.wasm", "--tty applies only to commands"),
        ("submit --vm -it -- sh", "maxwell exec -it JOB"),
    ],
)
def test_flags_are_rejected_by_name(tmp_path, arguments, message):
    result = maxwell(*arguments.split(), cwd=tmp_path)
    assert result.code != 0
    assert message in result.err
